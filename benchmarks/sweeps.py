"""Time sweeps and studies beside the scripts `*_by_hand.py`, as whole processes that run alternately.

    taskset -c 0 python benchmarks/sweeps.py tuning   (or sizes or distillation)
    taskset -c 0 python benchmarks/sweeps.py a9a      (or wide, sixteen, search or compressed)

They need `fashion_mnist.npz` and `a9a` in the current folder. The output has CPU seconds, and their medians.
"""

import os
import resource
import subprocess
import sys
import tempfile
from pathlib import Path
from statistics import median

import numpy as np
import scipy.sparse
from sklearn.datasets import dump_svmlight_file

_DSGD = "--algorithm=dsgd --eval_every=20"
_DSGD_ARGUMENTS = "dataset", "devices", "seeds", "learning_rate", "rounds", "examples_per_device"
# The script, the flags that it takes as arguments, their values, and the flags whose values are fixed in it.
SWEEPS = {
    "tuning": (
        "sweep_by_hand.py",
        _DSGD_ARGUMENTS,
        ("digits", "16", "8", "0.003,0.01,0.02,0.03,0.05,0.1,0.2,0.3", "200", "60"),
        _DSGD,
    ),
    "sizes": (
        "sweep_by_hand.py",
        _DSGD_ARGUMENTS,
        ("fashion_mnist.npz", "8,16,32,64,128,256,512", "3", "0.03", "200", "100"),
        f"{_DSGD} --eval_examples=2000",
    ),
    "distillation": (
        "distillation_by_hand.py",
        ("dataset", "devices", "seeds", "rounds"),
        ("fashion_mnist.npz", "8,32,128,512", "2", "300"),
        "--algorithm=distillation --eval_every=60 --examples_per_device=50 --reference_size=256 --eval_examples=2000 "
        "--learning_rate=0.03 --distillation_weight=3",
    ),
}
# The file, the rounds and the step sizes; for `search`, ddjax gets only their range, and also refines the best one.
STUDIES = {
    "a9a": ("a9a", "2000", "0.05,0.1,0.2,0.4"),
    "wide": ("wide.libsvm", "300", "0.05,0.1,0.2,0.4"),
    **dict.fromkeys(("sixteen", "search"), ("a9a", "2000", ",".join(str(2.0**power) for power in range(-13, 3)))),
}
REPEATS = 3


def time_process(arguments: list[str], cache: str) -> float:
    """Return the CPU seconds of a Python process that keeps its compiled programs in the folder `cache`."""
    environment = {name: value for name, value in os.environ.items() if name != "JAX_COMPILATION_CACHE_DIR"}
    before = sum(os.times()[2:4])
    subprocess.run([sys.executable, *arguments], env=environment | {"XDG_CACHE_HOME": cache}, check=True, timeout=3600)
    return sum(os.times()[2:4]) - before


def compare_sweep(name: str) -> None:
    """Print the times of the script, and of ddjax with an empty cache and, for `tuning`, with a warm cache."""
    file, flags, values, fixed = SWEEPS[name]
    script = [str(Path(__file__).with_name(file)), *values]
    sweep = ["-m", "ddjax", "sweep", "--models=linear", *fixed.split()]
    sweep += [f"--{flag}={value}" for flag, value in zip(flags, values, strict=True)]
    times: dict[str, list[float]] = {
        "script": [],
        "empty cache": [],
        **({"warm cache": []} if name == "tuning" else {}),
    }
    for _ in range(REPEATS):
        with tempfile.TemporaryDirectory() as folder:
            for kind, seconds in times.items():
                seconds.append(
                    time_process(script if kind == "script" else [*sweep, f"--sweep_dir={folder}/{kind}"], folder)
                )
    print_times(name, times)


def compare_study(name: str) -> None:
    """Print the times of the script, and of ddjax with an empty cache."""
    (file, rounds, steps), script = STUDIES[name], str(Path(__file__).with_name("study_by_hand.py"))
    study = ["-m", "ddjax", "convergence", "--algorithm=gradient_tracking", "--models=logistic", "--partition=iid"]
    study += ["--weight_decay=1e-3", "--target_error=1e-10", f"--dataset={file}", f"--rounds={rounds}"]
    study.append(f"--step_sizes={2**-13}:4" if name == "search" else f"--learning_rate={steps}")
    if name == "wide" and not Path(file).exists():  # with the shape of rcv1
        x = scipy.sparse.random(20240, 47236, 0.0016, "csr", random_state=(rng := np.random.default_rng(0))) / 5
        dump_svmlight_file(x, np.sign(x @ rng.normal(size=47236)), file, zero_based=False)
    times: dict[str, list[float]] = {"script": [], "empty cache": []}
    for _ in range(REPEATS):
        with tempfile.TemporaryDirectory() as folder:
            times["script"].append(time_process([script, file, rounds, steps], folder))
            times["empty cache"].append(time_process([*study, f"--output_dir={folder}/study"], folder))
    print_times(name, times)


def compare_methods(name: str) -> None:
    """Print the times of both variants of `compressed_by_hand.py`, with an empty cache."""
    script = str(Path(__file__).with_name("compressed_by_hand.py"))
    times: dict[str, list[float]] = {"numpy": [], "ddjax": []}
    for _ in range(REPEATS):
        with tempfile.TemporaryDirectory() as folder:
            for variant, seconds in times.items():
                seconds.append(time_process([script, STUDIES["a9a"][0], variant], folder))
    print_times(name, times)


def print_times(name: str, times: dict[str, list[float]]) -> None:
    """Print the times of each program, and the largest peak memory of any of them, as Linux reports it."""
    for kind, seconds in times.items():
        print(f"{name}, {kind}: {median(seconds):.1f} s, of {', '.join(f'{value:.1f}' for value in seconds)}")
    print(f"{name}, peak memory: {resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss * 1024 / 1e6:.0f} MB")


if __name__ == "__main__":
    comparisons = dict.fromkeys(SWEEPS, compare_sweep) | dict.fromkeys(STUDIES, compare_study)
    comparisons["compressed"] = compare_methods
    if len(sys.argv) != 2 or sys.argv[1] not in comparisons:
        print(f"name one of these: {', '.join(comparisons)}", file=sys.stderr)
        sys.exit(2)
    comparisons[sys.argv[1]](sys.argv[1])
