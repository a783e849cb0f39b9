"""Time a sweep over algorithms and device counts on an imitated GPU node, with one accelerator and 16 host cores.

    python benchmarks/gpu_node.py [--before=CHECKOUT] [further flags of the sweep, such as --runs_at_once=3]

The script needs `fashion_mnist.npz` in the current folder. Each compilation sleeps about as long as it takes for an
H100, as if another core did it, and then loads the real program from a filled cache. The runs have one round, so that
they are as short as on a GPU. Without the delays, the same sweep shows the work of the host:
imports, reading the data, and tracing and lowering the programs, which Python cannot do in parallel.
"""

import argparse
import os
import subprocess
import sys
import tempfile
import threading
import time
from statistics import median
from typing import Any

SWEEP = (
    "--algorithm=local,distillation,student_distillation,dsgd --devices=8,32,128,512 --seeds=3 --models=linear "
    "--dataset=fashion_mnist.npz --examples_per_device=50 --reference_size=256 --topology=random_regular:4 "
    "--local_steps=4 --rounds=1 --eval_examples=20 --host_devices=1"
)
CORES = 16
# CPU seconds of XLA for an H100, without autotuning. Any other program that is not tiny takes 1 s, which is a guess.
SECONDS = {"jit_advance": 10.0, "jit_measure": 4.5}
TINY = 5000  # characters of StableHLO


def run_imitated_sweep(delay: float, flags: list[str]) -> int:
    """Run a sweep in this process, with `delay` times the compilation times of an H100."""
    os.sched_getaffinity = lambda process: set(range(CORES))
    from jax._src import compiler

    import ddjax_command

    idle_cores = threading.Semaphore(CORES - 1)
    compile_program = compiler.compile_or_get_cached

    def compile_slowly(backend: Any, module: Any, *arguments: Any, **options: Any) -> Any:
        name = module.operation.attributes["sym_name"].value
        seconds = SECONDS.get(name, float(len(str(module)) > TINY))
        with idle_cores:
            time.sleep(delay * seconds)
        return compile_program(backend, module, *arguments, **options)

    compiler.compile_or_get_cached = compile_slowly
    sys.argv = ["ddjax", "sweep", *SWEEP.split(), *flags]
    return ddjax_command.main()


def time_sweep(delay: float, flags: list[str], cache: str, checkout: str | None) -> float:
    """Return the wall-clock seconds of a whole process, with the ddjax of `checkout` if it is given."""
    environment = os.environ | {"JAX_COMPILATION_CACHE_DIR": cache}
    if checkout:
        environment["PYTHONPATH"] = checkout
    with tempfile.TemporaryDirectory() as folder:
        command = [sys.executable, __file__, f"--delay={delay}", *flags, f"--output_dir={folder}/sweep"]
        start = time.perf_counter()
        subprocess.run(command, env=environment, check=True, timeout=3600)
        return time.perf_counter() - start


def main() -> None:
    """Print the medians of alternating timings."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--before", metavar="CHECKOUT", help="also time the host's work in this version of ddjax")
    parser.add_argument("--delay", type=float, help="run the sweep once, with this multiple of the delays")
    arguments, flags = parser.parse_known_args()
    if arguments.delay is not None:
        sys.exit(run_imitated_sweep(arguments.delay, flags))
    columns = {"imitated node": (1.0, None), "host's work": (0.0, None)}
    if arguments.before:
        columns["host's work before"] = 0.0, arguments.before
    times: dict[str, list[float]] = {column: [] for column in columns}
    with tempfile.TemporaryDirectory() as cache:
        for checkout in {None, arguments.before}:
            time_sweep(0.0, flags, cache, checkout)
        for _ in range(arguments.repeats):
            for column, (delay, checkout) in columns.items():
                times[column].append(time_sweep(delay, flags, cache, checkout))
    for column, seconds in times.items():
        print(f"{column}: {median(seconds):.1f} s, of {', '.join(f'{x:.1f}' for x in seconds)}")


if __name__ == "__main__":
    main()
