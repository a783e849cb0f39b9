"""Time sweeps and studies beside the scripts `*_by_hand.py`, as whole processes that run alternately.

    python benchmarks/sweeps.py tuning   (or sizes, distillation, thousand or mlp)
    python benchmarks/sweeps.py a9a      (or wide, sixteen, search or compressed)

They need Linux, and `fashion_mnist.npz` and `a9a` in the current folder. The output has wall-clock seconds with an
empty cache, on one core and on all cores, and their medians.
"""

import argparse
import os
import resource
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from statistics import median

import numpy as np
import scipy.sparse
from sklearn.datasets import dump_svmlight_file

_DSGD = "--algorithm=dsgd --eval_every=20"
_DSGD_ARGUMENTS = "dataset", "devices", "seeds", "learning_rate", "rounds", "examples_per_device"
_DISTILLATION = (
    "--algorithm=distillation --examples_per_device=50 --reference_size=256 --eval_examples=2000 --learning_rate=0.03 "
    "--distillation_weight=3"
)
_DISTILLATION_ARGUMENTS = "dataset", "devices", "seeds", "rounds"
# The script, if any, the flags that it takes as arguments, their values, and the flags whose values are fixed in it.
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
        _DISTILLATION_ARGUMENTS,
        ("fashion_mnist.npz", "8,32,128,512", "2", "1000"),
        f"{_DISTILLATION} --eval_every=200",
    ),
    "thousand": (
        "distillation_by_hand.py",
        _DISTILLATION_ARGUMENTS,
        ("fashion_mnist.npz", "16,64,256,1024", "1", "1000"),
        f"{_DISTILLATION} --eval_every=200",
    ),
    "mlp": (
        None,
        _DISTILLATION_ARGUMENTS,
        ("fashion_mnist.npz", "64,256,1024", "1", "300"),
        f"{_DISTILLATION} --eval_every=100 --models=mlp_32",
    ),
}
# The file, the rounds and the step sizes; for `search`, ddjax gets only their range, and also refines the best one.
STUDIES = {
    "a9a": ("a9a", "2000", "0.05,0.1,0.2,0.4"),
    "wide": ("wide.libsvm", "300", "0.05,0.1,0.2,0.4"),
    **dict.fromkeys(("sixteen", "search"), ("a9a", "2000", ",".join(str(2.0**power) for power in range(-13, 3)))),
}
FOLDER = Path(__file__).parent


def list_sweep_commands(name: str) -> dict[str, list[str]]:
    """Return the arguments of Python for ddjax and for the script; `OUTPUT` stands for a new folder."""
    file, flags, values, fixed = SWEEPS[name]
    sweep = ["-m", "ddjax", "sweep", "--models=linear", "--output_dir=OUTPUT", *fixed.split()]
    sweep += [f"--{flag}={value}" for flag, value in zip(flags, values, strict=True)]
    return {"ddjax": sweep, "script": [str(FOLDER / file), *values]} if file else {"ddjax": sweep}


def list_study_commands(name: str) -> dict[str, list[str]]:
    """Do the same for a convergence study."""
    file, rounds, steps = STUDIES[name]
    study = ["-m", "ddjax", "convergence", "--algorithm=gradient_tracking", "--models=logistic", "--partition=iid"]
    study += ["--weight_decay=1e-3", "--target_error=1e-10", f"--dataset={file}", f"--rounds={rounds}"]
    study += ["--output_dir=OUTPUT", f"--step_sizes={2**-13}:4" if name == "search" else f"--learning_rate={steps}"]
    if name == "wide" and not Path(file).exists():  # with the shape of rcv1
        x = scipy.sparse.random(20240, 47236, 0.0016, "csr", random_state=(rng := np.random.default_rng(0))) / 5
        dump_svmlight_file(x, np.sign(x @ rng.normal(size=47236)), file, zero_based=False)
    return {"ddjax": study, "script": [str(FOLDER / "study_by_hand.py"), file, rounds, steps]}


def list_method_commands(name: str) -> dict[str, list[str]]:
    """Do the same for the two variants of `compressed_by_hand.py`."""
    script = [str(FOLDER / "compressed_by_hand.py"), STUDIES["a9a"][0]]
    return {"ddjax": [*script, "ddjax"], "script": [*script, "numpy"]}


def time_process(arguments: list[str], cores: list[int], checkout: str | None) -> float:
    """Return the wall-clock seconds of a Python process on these cores, with the ddjax of `checkout` if it is given."""
    environment = {name: value for name, value in os.environ.items() if name != "JAX_COMPILATION_CACHE_DIR"}
    if checkout:
        environment["PYTHONPATH"] = checkout
    with tempfile.TemporaryDirectory() as folder:
        command = ["taskset", "-c", ",".join(map(str, cores)), sys.executable]
        command += [argument.replace("=OUTPUT", f"={folder}/output") for argument in arguments]
        start = time.perf_counter()
        subprocess.run(command, env=environment | {"XDG_CACHE_HOME": folder}, check=True, timeout=3600)
        return time.perf_counter() - start


def main() -> None:
    """Print the times of each program, and the largest peak memory of any of them."""
    jobs = dict.fromkeys(SWEEPS, list_sweep_commands) | dict.fromkeys(STUDIES, list_study_commands)
    jobs["compressed"] = list_method_commands
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("name", choices=jobs)
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--before", metavar="CHECKOUT", help="also time this version of ddjax")
    parser.add_argument("--skip", action="append", default=[], help="leave out a column, such as script/one")
    arguments = parser.parse_args()
    commands = jobs[arguments.name](arguments.name)
    if arguments.before:
        commands["before"] = commands["ddjax"]
    available = sorted(os.sched_getaffinity(0))
    cores = {"one": available[:1], "all": available}
    columns = [f"{program}/{count}" for program in commands for count in cores]
    times: dict[str, list[float]] = {column: [] for column in columns if column not in arguments.skip}
    for _ in range(arguments.repeats):
        for column, seconds in times.items():
            program, count = column.split("/")
            checkout = arguments.before if program == "before" else None
            seconds.append(time_process(commands[program], cores[count], checkout))
    for column, seconds in times.items():
        print(f"{arguments.name}, {column}: {median(seconds):.1f} s, of {', '.join(f'{x:.1f}' for x in seconds)}")
    print(
        f"{arguments.name}, peak memory: {resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss * 1024 / 1e6:.0f} MB"
    )


if __name__ == "__main__":
    main()
