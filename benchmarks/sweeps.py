"""Time two sweeps beside `sweep_by_hand.py`, as whole processes that run alternately.

    taskset -c 0 python benchmarks/sweeps.py tuning
    taskset -c 0 python benchmarks/sweeps.py sizes

The second needs `fashion_mnist.npz` in the current folder. The output has CPU seconds, and their medians.
"""

import os
import subprocess
import sys
import tempfile
from pathlib import Path
from statistics import median

FLAGS = "dataset", "devices", "seeds", "learning_rate", "rounds", "examples_per_device"  # in the order of the script
SWEEPS = {
    "tuning": ("digits", "16", "8", "0.003,0.01,0.02,0.03,0.05,0.1,0.2,0.3", "200", "60"),
    "sizes": ("fashion_mnist.npz", "8,16,32,64,128,256,512", "3", "0.03", "200", "100"),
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
    sweep = ["-m", "ddjax", "sweep", "--algorithm=dsgd", "--models=linear", "--eval_every=20"]
    sweep += [f"--{flag}={value}" for flag, value in zip(FLAGS, SWEEPS[name], strict=True)]
    sweep += ["--eval_examples=2000"] * (name == "sizes")
    times: dict[str, list[float]] = {
        "script": [],
        "empty cache": [],
        **({"warm cache": []} if name == "tuning" else {}),
    }
    for _ in range(REPEATS):
        with tempfile.TemporaryDirectory() as folder:
            for kind, seconds in times.items():
                script = [str(Path(__file__).with_name("sweep_by_hand.py")), *SWEEPS[name]]
                seconds.append(
                    time_process(script if kind == "script" else [*sweep, f"--sweep_dir={folder}/{kind}"], folder)
                )
    for kind, seconds in times.items():
        print(f"{name}, {kind}: {median(seconds):.1f} s, of {', '.join(f'{value:.1f}' for value in seconds)}")


if __name__ == "__main__":
    if len(sys.argv) != 2 or sys.argv[1] not in SWEEPS:
        print(f"name one sweep: {' or '.join(SWEEPS)}", file=sys.stderr)
        sys.exit(2)
    compare_sweep(sys.argv[1])
