"""Settings of a benchmark, and their expansion into the workloads to measure."""

import dataclasses
import importlib.util
import itertools
import math
from collections.abc import Collection
from functools import partial

from ddjax.backend.limits import MOST_ITEMS
from ddjax.errors import InputError, unknown_name_error
from ddjax.extensions.benchmarks.targets import TARGETS, Target, parse_target
from ddjax.extensions.benchmarks.workloads import PRIVATE_EXAMPLES, REFERENCE_SIZE, WORK, Case, is_included
from ddjax.models import MODELS, parse_models
from ddjax.models.modules import is_converted
from ddjax.networks import TOPOLOGIES
from ddjax.settings.extensions import include_files
from ddjax.settings.fields import Field, setting
from ddjax.settings.parameters import setting_fields
from ddjax.settings.settings import Settings
from ddjax.text import install_hint

_lists = partial(setting, section="Workloads to measure or plan (comma-separated lists)")
_measurement = partial(setting, section="Measurement")
PROCESS_FLAGS = ("host_devices", "coordinator_address", "num_processes", "process_id")
_planned = partial(setting, section="Planning for other accelerators")
_MEASURED = ("baseline", "repeats", "seconds", *PROCESS_FLAGS)  # only for measurements on this machine
BASELINES = ("torch", "torch_batched", "torch_compile", "naive_jax")
_REWRITTEN = ("linear", "mlp", "cnn", "resnet14")  # built-in models that `torch_baseline` has, too
_LISTS = ("convolution", "precision")  # single values in other commands


@dataclasses.dataclass(frozen=True)
class BenchmarkSettings:
    """Settings of a benchmark. Settings of the process, such as the number of cores, are in `Settings`."""

    work: str = _lists("local_sgd,distillation,dsgd", f"Workloads to measure or plan: {', '.join(WORK)}.", is_main=True)
    models: str = _lists(
        "linear,mlp", "Models, or groups with counts, as in linear:8+mlp:8.", registry=MODELS, is_main=True
    )
    devices: str = _lists("64", "Numbers of devices.", is_main=True)
    batch_size: str = _lists("16", "Private examples per step.", is_main=True)
    topology: str = _lists(
        "ring", "Communication graphs, as in ddjax train; they must not be time-varying.", is_main=True
    )
    convolution: str = _lists("", setting_fields(Settings)["convolution"].help)
    precision: str = _lists(
        "float32", "Precision of matrix multiplications: float32, tf32 or bfloat16; the consensus stays in float32."
    )

    reference_batch_size: int = _measurement(
        64, f"Reference examples per distillation round, fewer than {REFERENCE_SIZE}."
    )
    examples_per_device: int = _measurement(PRIVATE_EXAMPLES, "Private examples per device.", minimum=1)
    test_examples: int = _measurement(10_000, "Test examples per evaluation.", minimum=1, maximum=MOST_ITEMS)
    baseline: str = _measurement(
        "",
        "Programs to compare with: torch (a loop over devices), torch_batched (stacked by hand; only linear and mlp), "
        f"torch_compile (the same, compiled) or naive_jax. To install PyTorch, {install_hint('torch')}.",
    )
    repeats: int = _measurement(7, "Number of times that each workload is timed.")
    seconds: float = _measurement(0.3, "Approximate duration of one repeat, in seconds.")
    output: str = _measurement(
        "", "JSON file to write, which must not exist yet; default runs/benchmark-<time>.json.", is_main=True
    )

    target: str = _planned(
        "",
        "Accelerators for which to estimate time and memory by compiling only, separated by commas. This needs the "
        "extra tpu or cuda; without that hardware, set JAX_PLATFORMS=cpu for other commands. The times only compare "
        "programs, and do not predict wall-clock time.",
        registry=TARGETS,
        is_main=True,
    )
    save: str = _planned("", "JSON file in which to store the rows for a later --compare; an older file is replaced.")
    compare: str = _planned("", "JSON file of earlier rows to compare with; the exit code is 1 if any row got worse.")
    tolerance: float = _planned(0.1, "Fraction by which a cost may grow before it counts as worse.", minimum=0.0)

    device_chunk: int = _measurement(0, setting_fields(Settings)["device_chunk"].help, minimum=0)
    micro_batch: int = _measurement(0, setting_fields(Settings)["micro_batch"].help, minimum=0)
    mixing_product: str = _measurement("", setting_fields(Settings)["mixing_product"].help)
    include: tuple[str, ...] = _measurement(
        (), "Python file with your own models, which get images of 32×32×3; may be repeated."
    )
    runs_at_once: str = _lists(
        "1", "Numbers of runs with different learning rates that one accelerator trains as a batch, as in a sweep."
    )


def benchmark_fields() -> dict[str, Field]:
    """Return name → field for the flags of a benchmark: those of `BenchmarkSettings` and those that configure JAX."""
    flags = setting_fields(BenchmarkSettings)
    execution_flags = {n: f for n, f in setting_fields(Settings).items() if f.section == "Execution" and n not in flags}
    return flags | execution_flags


def expand_cases(settings: BenchmarkSettings) -> list[Case]:
    """Return one workload for each combination of the comma-separated values in the settings.

    Raises:
      InputError: a flag is wrong, or flags conflict.
    """
    for name, field in setting_fields(settings).items():
        field.check(getattr(settings, name))
    include_files(settings.include)
    if not 0 < settings.reference_batch_size < REFERENCE_SIZE:
        raise InputError(
            f"reference_batch_size must be between 1 and {REFERENCE_SIZE - 1}, got {settings.reference_batch_size}"
        )
    if settings.repeats < 1 or not 0 < settings.seconds < math.inf:
        raise InputError(f"repeats and seconds must be positive, got {settings.repeats} and {settings.seconds:g}")
    baselines = settings.baseline.split(",") if settings.baseline else []
    if unknown := [name for name in baselines if name not in BASELINES]:
        raise InputError(f"unknown baseline {unknown[0]!r}; accepted: {', '.join(BASELINES)}")
    if "torch" in settings.baseline and not importlib.util.find_spec("torch"):
        raise InputError(
            f"--baseline={settings.baseline} needs PyTorch, which is not installed; {install_hint('torch')}"
        )
    works, specs, graphs, convolutions, precisions = (
        getattr(settings, name).split(",") for name in ("work", "models", "topology", *_LISTS)
    )
    rows: dict[Case, None] = {}
    for work, spec, devices, batch_size, graph, convolution, precision, runs in itertools.product(
        works,
        specs,
        _parse_counts(settings, "devices"),
        _parse_counts(settings, "batch_size"),
        graphs,
        convolutions,
        precisions,
        _parse_counts(settings, "runs_at_once"),
    ):
        if work not in WORK:
            raise unknown_name_error("work", work, WORK)
        if work == "evaluation" and runs > 1:
            raise InputError("the runs of a batch are evaluated one at a time; leave out --runs_at_once or evaluation")
        if work == "evaluation" and settings.baseline:
            raise InputError(
                f"--baseline={settings.baseline} cannot run the workload 'evaluation'; leave out one of them"
            )
        if set(baselines) - {"torch"} and (spec not in ("linear", "mlp") or is_included(spec)):
            raise InputError(f"only the baseline torch can run --models={spec}; the others run linear or mlp")
        if TOPOLOGIES.parse(graph).entry.whole:
            raise InputError(f"topology {graph!r} changes from round to round; use one that does not")
        if precision == "float64":
            raise InputError("precision float64 is not benchmarked; use float32, tf32 or bfloat16")
        case = Case(
            work,
            spec,
            devices,
            batch_size,
            topology=graph if work in ("distillation", "dsgd") else None,
            reference_batch_size=settings.reference_batch_size if work == "distillation" else None,
            device_chunk=settings.device_chunk,
            micro_batch=settings.micro_batch,
            convolution=convolution
            if any(MODELS[name].convolutional for name, _ in parse_models(spec, devices))
            else "",
            mixing_product=settings.mixing_product,
            precision=precision,
            examples_per_device=settings.examples_per_device,
            test_examples=settings.test_examples if work == "evaluation" else None,
            runs_at_once=runs if runs > 1 else None,
        )
        if baselines and (missing := [name for name, _ in case.groups if not _has_torch_form(name)]):
            raise InputError(
                f"the baseline torch cannot run {missing[0]}; it runs {', '.join(_REWRITTEN)} and PyTorch models of "
                "--include"
            )
        if len(case.groups) > 1 and work in ("dsgd", "fedavg"):
            raise InputError(f"{work} shares parameters, so all devices need the same model, got {spec!r}")
        case.graph()
        rows[case] = None  # a case appears once, even if lists have values that its work does not use
    return list(rows)


def _has_torch_form(name: str) -> bool:
    if not is_included(name):
        return name in _REWRITTEN
    entry = MODELS[name]
    return is_converted(entry)


def parse_targets(settings: BenchmarkSettings, flag_names: Collection[str]) -> list[Target]:
    """Return the accelerators to compile for; the list is empty if the benchmark measures on this machine.

    Args:
      settings: settings of the benchmark.
      flag_names: names of the flags on the command line.

    Raises:
      InputError: a target is unknown, its compiler is not installed, or flags conflict.
    """
    if not settings.target:
        if "target" in flag_names:
            raise InputError("--target is empty; name accelerators, as in --target=v5e:4, or leave the flag out")
        if unused := sorted({"save", "compare", "tolerance"} & set(flag_names)):
            raise InputError(f"--{unused[0]} is only used with --target; give both, or leave it out")
        return []
    if unused := sorted(set(_MEASURED) & set(flag_names)):
        raise InputError(f"--target={settings.target} only compiles, so --{unused[0]} is not used; leave it out")
    accelerators = [parse_target(spec) for spec in dict.fromkeys(settings.target.split(","))]
    tpus = [accelerator.name for accelerator in accelerators if accelerator.platform == "tpu"]
    if tpus and "tf32" in settings.precision.split(","):
        raise InputError(f"precision tf32 is planned only for GPUs, but {tpus[0]} is a TPU; use float32 or bfloat16")
    if max(_parse_counts(settings, "runs_at_once")) > 1 and any(target.chips > 1 for target in accelerators):
        raise InputError(f"a batch of --runs_at_once uses one chip, but --target={settings.target} has several")
    return accelerators


def _parse_counts(settings: BenchmarkSettings, name: str) -> list[int]:
    text = getattr(settings, name)
    if not all(part.isdecimal() and 0 < int(part) <= MOST_ITEMS for part in text.split(",")):
        raise InputError(f"--{name} takes positive integers separated by commas, up to {MOST_ITEMS:,}, got {text!r}")
    return [int(part) for part in text.split(",")]
