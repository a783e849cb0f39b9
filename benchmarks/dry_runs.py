"""Compare the memory that a dry run says to request with the peak of ten sweeps to which it was not fitted.

    python benchmarks/dry_runs.py [FASHION_MNIST]

The argument replaces the dataset `fashion_mnist`, as in `fashion_mnist.npz`. A peak is the resident memory of a whole
process that writes checkpoints and has no compilation cache, as Linux reports it.
"""

import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

FLAX_MODEL = """
from flax import nnx


class Normalized(nnx.Module):
    def __init__(self, num_classes, rngs):
        self.hidden = nnx.Linear(28 * 28, 256, rngs=rngs)
        self.norm = nnx.LayerNorm(256, rngs=rngs)
        self.head = nnx.Linear(256, num_classes, rngs=rngs)

    def __call__(self, images):
        return self.head(nnx.relu(self.norm(self.hidden(images.reshape(len(images), -1)))))
"""
IMAGES = f"--dataset={sys.argv[1] if sys.argv[1:] else 'fashion_mnist'} --eval_examples=200"
FEW = "--examples_per_device=40"
SWEEPS = {
    "Flax model": f"{IMAGES} {FEW} --include=net.py --models=Normalized --algorithm=fedavg --devices=8,96",
    "CNN": f"{IMAGES} {FEW} --models=cnn --algorithm=fedavg --devices=12 --seeds=2",
    "LeNet": f"{IMAGES} {FEW} --models=lenet --algorithm=distillation --devices=6 --reference_size=200",
    "five algorithms": "--models=linear --algorithm=local,fedavg,scaffold,dsgd,choco --devices=10 --local_steps=2",
    "six device counts": "--models=mlp --algorithm=dsgd --devices=5,10,20,30,40,50",
    "a batch": "--models=linear --algorithm=dsgd --learning_rate=0.01,0.03,0.1,0.3 --seeds=4 --runs_at_once=8",
    "five seeds": f"{IMAGES} --models=linear --algorithm=fedavg --devices=20 --seeds=5",
    "overlapping draws": "--models=linear --algorithm=local --partition=overlapping_iid --devices=3000 "
    "--examples_per_device=2000 --eval_devices=50",
    "8,192 devices": f"{IMAGES} {FEW} --models=linear --algorithm=distillation --partition=overlapping_iid "
    "--devices=8192 --topology=ring --reference_size=128 --eval_devices=64",
    "Adam": f"{IMAGES} {FEW} --models=mlp --algorithm=dsgd --optimizer=adam --devices=400 --eval_devices=32",
}
UNITS = {"MB": 1e-3, "GB": 1}


def compare(flags: str, folder: str) -> tuple[float, float]:
    """Return the request and the peak of a sweep, in GB."""
    Path(folder, "net.py").write_text(FLAX_MODEL, "utf-8")
    command = [sys.executable, "-m", "ddjax", "sweep", "--rounds=2", "--checkpoint_minutes=1e-9", *flags.split()]
    plan = subprocess.run([*command, "--dry_run"], cwd=folder, check=True, stdout=subprocess.PIPE, text=True)
    ((number, unit),) = re.findall(r"request (\d+) (\w+) per process", plan.stdout)
    uncached = os.environ | {"JAX_ENABLE_COMPILATION_CACHE": "false"}
    with subprocess.Popen(command, cwd=folder, env=uncached, stdout=subprocess.DEVNULL) as process:
        _, status, usage = os.wait4(process.pid, 0)
    if status:
        sys.exit(f"the sweep with {flags} failed")
    return int(number) * UNITS[unit], usage.ru_maxrss * 1024 / 1e9


def main() -> None:
    """Print the request, the peak and their ratio for each sweep."""
    for name, flags in SWEEPS.items():
        with tempfile.TemporaryDirectory() as folder:
            request, peak = compare(flags, folder)
        print(f"{name:18} request {request:.1f} GB, peak {peak:.2f} GB, ratio {request / peak:.2f}", flush=True)


if __name__ == "__main__":
    main()
