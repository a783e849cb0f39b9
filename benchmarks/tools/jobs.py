"""The jobs that all tools run: FedAvg on equal IID shares of Fashion-MNIST, with one epoch of SGD in each round."""

import re
import sys
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

BATCH_SIZE, LEARNING_RATE, MARK = 32, 0.05, "benchmark mark:"


class Job(NamedTuple):
    """A model, the number of clients, the examples of each client, and the default number of rounds."""

    model: str
    clients: int
    examples: int
    rounds: int


JOBS = {"cnn": Job("cnn", 20, 600, 3), "mlp": Job("mlp", 100, 600, 7), "linear": Job("linear", 500, 120, 9)}


def read_arguments() -> tuple[Job, str]:
    """Return the job and the path of its data, from the command line that `compare.py` gives to each tool."""
    model, clients, examples, rounds, path = sys.argv[1:]
    return Job(model, int(clients), int(examples), int(rounds)), path


def load_clients(job: Job, path: str) -> tuple[np.ndarray, np.ndarray]:
    """Return the images `[N, n, 28, 28]` and the labels `[N, n]` of the clients."""
    with np.load(path) as data:
        return data["x_train"].reshape(job.clients, -1, 28, 28), data["y_train"].reshape(job.clients, -1)


def make_torch_model(job: Job) -> Any:
    """Make the PyTorch module of a job; the CNN is that of McMahan et al. (AISTATS 2017), with average pooling."""
    from torch import nn

    if job.model == "linear":
        return nn.Sequential(nn.Flatten(), nn.Linear(784, 10))
    if job.model == "mlp":
        return nn.Sequential(nn.Flatten(), nn.Linear(784, 128), nn.ReLU(), nn.Linear(128, 10))
    return nn.Sequential(
        nn.Unflatten(1, (1, 28)),
        *(nn.Conv2d(1, 32, 5, padding=2), nn.ReLU(), nn.AvgPool2d(2)),
        *(nn.Conv2d(32, 64, 5, padding=2), nn.ReLU(), nn.AvgPool2d(2)),
        *(nn.Flatten(), nn.Linear(3136, 512), nn.ReLU(), nn.Linear(512, 10)),
    )


def score_model(predict: Any, path: str) -> float:
    """Compute the test accuracy of a function from images to logits, in batches that leave the peak memory as it is."""
    with np.load(path) as data:
        x, y = data["x_test"], data["y_test"]
    logits = [np.asarray(predict(x[start : start + 100])) for start in range(0, len(x), 100)]
    return float(np.mean(np.concatenate(logits).argmax(1) == y))


def score_torch_model(model: Any, path: str) -> float:
    """Compute the test accuracy of a PyTorch module."""
    import torch

    with torch.no_grad():
        return score_model(lambda x: model(torch.from_numpy(x)), path)


def report(name: str, value: float) -> None:
    """Report the `round` that is done, or the final `accuracy`, and wait until `compare.py` has read the clocks."""
    peak = 1024 * int(re.findall(r"VmHWM:\s+(\d+)", Path("/proc/self/status").read_text("utf-8"))[0])
    print(f"\n{MARK} {name} {value} {peak}", file=sys.__stdout__, flush=True)
    sys.stdin.readline()
