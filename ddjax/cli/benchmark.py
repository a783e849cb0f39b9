"""Measure the time and memory of a round on this machine, or predict them for other accelerators.

    ddjax benchmark --work=local_sgd,distillation --models=linear,mlp --devices=512 --baseline=torch
    ddjax benchmark --work=local_sgd --include=net.py --models=Net --devices=1 --batch_size=32 --baseline=torch
    ddjax benchmark --target=v5e:4 --work=distillation,evaluation --models=mlp --devices=4096

The command prints a row for each combination of the comma-separated values and writes all rows as JSON. It measures
each row in a fresh process, on random data, with the compiled loop of `ddjax train`. Each measurement is repeated, and
one repeat runs as many rounds as fit into `--seconds`. A *device-step* is one round of one device. It consists of one
optimizer step and, for distillation and D-SGD, also of the device's share of the mixing. The workload `evaluation`
(`--work=evaluation`) does not train. It evaluates all devices on `--test_examples` examples and the reference set.

- `us_per_device_step`: median over the repeats, in microseconds; `us_per_device_step_repeats` lists all repeats.
- `seconds_compile`: time to trace and compile the loop over rounds. For the workload `evaluation`, it is the time of
  the first evaluation, including compilation.
- `examples_per_second`: examples that all devices together process per second; a reference example counts once per
  device.
- `flops_per_second`, `bytes_per_second`: useful FLOPs and minimum memory traffic (see `workloads.device_step_costs`).
- `peak_flops_per_second`, `peak_bytes_per_second`: rates of a large matrix multiplication and of a large copy (bytes
  read plus bytes written). Both are measured on all of JAX's devices, after the workload and in the same process. A
  workload that fits into cache may exceed `peak_bytes_per_second`.
- `peak_memory_bytes`: peak memory of the process up to the first repeat, including libraries and compilation; on a GPU,
  peak memory of the arrays.
- `ratio_to_parts`: time of a distillation round divided by the total time of its two main computations, timed
  separately. One is the local step of `local_sgd`. The other is the forward and backward pass over a reference
  minibatch, without sampling, mixing or an optimizer. Both are measured after each repeat. The value is the median;
  `ratios_to_parts` lists all ratios.
- `ratio_to_torch`, and likewise for each other baseline: the baseline's time divided by the time of the same work in
  ddjax. The baseline and ddjax are timed in turn, and each pair of repeats gives a ratio. The value is the median;
  `ratios_to_torch` lists all ratios. `processor_ratio_to_torch` compares CPU times, which are less sensitive to other
  processes on the machine.

With `--target`, nothing is allocated or run. The command compiles the same programs from the shapes of their arrays,
each in a fresh process. A row describes the compiled program on one chip, for one round or one evaluation.
Use these estimates to compare compiled programs; they do not predict wall-clock time.

- `fits`: whether `held_bytes` (the data and the training state) and `temporary_bytes` fit into `available_bytes`. If
  the compiler refuses the program, `refusal` holds the compiler's message, and other values are missing.
  `ddjax_estimate_bytes` is the peak memory that `ddjax train` predicts.
- `estimate_ms`: time that a TPU's compiler estimates, without collectives, gathers, scatters and sorts.
  `unestimated_bytes` is the size of the results of the gathers, scatters and sorts. For GPUs, a row has a lower bound
  instead of an estimate: `floor_ms` is the time to transfer `traffic_bytes` at the GPU's memory bandwidth.
- `collectives`, `collective_bytes`: number of collectives and size of their results; `collective_kinds` counts the
  collectives of each kind.
- `kernels`: number of operations that are launched; `sorts` is the number of distinct sorts. On GPUs, `graphs` is the
  number of CUDA graphs, `different_kernels` is the number of distinct kernels, and `kernels_in_graphs` says how many of
  those kernels are inside a graph. `host_in_loop` says whether the host drives the iterations of a loop.
- `forms`, `product`, `forms_picked`: the execution strategy of each model, the strategy for multiplying by the mixing
  matrix `W`, and a sentence that describes both.

`--save=FILE` stores the rows. `--compare=FILE` lists the rows whose results are worse than those stored in FILE; the
exit code is 1 if there are any.
"""

import datetime
import json
import sys
from collections.abc import Sequence
from pathlib import Path

from ddjax.api.terminal.progress import WaitDisplay
from ddjax.backend.commands import command_invocation
from ddjax.backend.remote import as_url
from ddjax.backend.waits import observe_waits, waiting_for
from ddjax.cli.flags import run_with_flags
from ddjax.errors import InputError
from ddjax.extensions.benchmarks import comparison, tables
from ddjax.extensions.benchmarks.jobs import Job, measurement_jobs, planning_jobs, run_in_fresh_process
from ddjax.extensions.benchmarks.settings import (
    PROCESS_FLAGS,
    BenchmarkSettings,
    benchmark_fields,
    expand_cases,
    parse_targets,
)
from ddjax.settings.record import Record
from ddjax.settings.request import GivenSettings
from ddjax.storage.files import write_atomically


def run_benchmark(command_line: GivenSettings) -> int:
    """Run the requested benchmarks or predictions; return 1 if a result is worse than in the `--compare` file."""
    settings = command_line.take(BenchmarkSettings)
    accelerators = parse_targets(settings, command_line.present)
    workloads = expand_cases(settings)
    planned = [(target, case) for target in accelerators for case in workloads]
    baseline = comparison.load_baseline(settings.compare, planned) if settings.compare else []
    output = Path(settings.output or f"runs/benchmark-{datetime.datetime.now():%Y%m%d-%H%M%S}.json").expanduser()
    save_path = Path(settings.save).expanduser() if settings.save else output
    if url := as_url(output) or as_url(save_path):
        raise InputError(f"a benchmark writes only local files, but {url!r} is a URL")
    if output.exists():
        raise InputError(f"output {str(output)!r} exists; name a new file")
    if save_path.is_dir():
        raise InputError(f"--save={settings.save} is a folder; name a file")
    if save_path.exists() and not comparison.read_rows(save_path):
        raise InputError(f"--save={settings.save} exists, and holds no rows of a benchmark; name a new file")
    for path in (output, save_path):
        path.parent.mkdir(parents=True, exist_ok=True)
    if accelerators:
        rows = _run_jobs(planning_jobs(planned), tables.PLANNED, output, settings.include)
        legend = tables.PLANNED_LEGEND
    else:
        execution = Record(**{name: command_line.values[name] for name in PROCESS_FLAGS})
        rows = _run_jobs(measurement_jobs(settings, execution, workloads), tables.MEASURED, output, settings.include)
        legend = tables.MEASURED_LEGEND
    remarks = dict.fromkeys("\n".join(tables.describe_row(row)) for row in rows)
    print("", *remarks, "", legend, sep="\n")
    print(f"results written to {output}")
    if settings.save:
        write_atomically(save_path, json.dumps(rows, indent=2) + "\n")
    return _print_regressions(rows, baseline, settings) if settings.compare else 0


def _run_jobs(jobs: Sequence[Job], columns: tables.Columns, output: Path, include: Sequence[str]) -> list[dict]:
    """Run each job in a fresh process and print its results as a table row; update the file `output` after each job."""
    print(tables.pad_columns(columns, columns), flush=True)
    rows: list[dict] = []
    for number, (case, job) in enumerate(jobs, 1):
        print(f"{number} of {len(jobs)}: {case.work}, {case.devices} × {case.models}", file=sys.stderr)
        with observe_waits(WaitDisplay()), waiting_for(f"row {number}"):
            rows.append(run_in_fresh_process(job, include))
        print(tables.format_row(rows[-1], columns), flush=True)
        write_atomically(output, json.dumps(rows, indent=2) + "\n")
    return rows


def _print_regressions(rows: Sequence[dict], baseline: Sequence[dict], settings: BenchmarkSettings) -> int:
    """Print the benchmark results that are worse than in `baseline`; return 1 if there are any."""
    lines = [line for row in rows if (line := comparison.describe_regression(row, baseline, settings.tolerance))]
    print(*(lines or [f"no row is worse than in {settings.compare}"]), sep="\n")
    return bool(lines)


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command with the arguments of the process, or with `argv`; return its exit code."""
    summary = (
        "Measure or predict the time and memory of a simulation:\n\n"
        f"  {command_invocation('benchmark')} --models=mlp --devices=64,256"
    )
    return run_with_flags(run_benchmark, benchmark_fields(), summary, argv)


if __name__ == "__main__":
    sys.exit(main())
