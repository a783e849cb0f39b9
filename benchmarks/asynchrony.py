"""Experiments on devices of different speeds that train with a server."""

from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
from common import format_interval, format_megabytes, run_once, write_table

import ddjax

TARGET, BUDGET = 0.8, 60.0  # accuracy, and simulated seconds
SERVER = {"models": "mlp", "devices": 100, "local_steps": 10, "reference_dataset": "none", "validation_examples": 2000}
RANDOM_SPEEDS = {"dataset": "fashion_mnist", "dirichlet_alpha": 0.3, "clock": "phones:1"}
RATES = [0.03, 0.1, 0.3]
# The fixed settings of each algorithm, and the hyperparameter that it tunes besides the learning rate.
RIVALS: dict[str, tuple[dict[str, Any], dict[str, list[float]]]] = {
    "FedAvg": (
        {"algorithm": "fedavg", "participation": 0.2, "server_optimizer": "sgd", "rounds": 60, "eval_every": 1},
        {"server_learning_rate": [1.0, 1.5, 2.5]},
    ),
    "FedAvg with a deadline": (
        {"algorithm": "fedavg", "participation": 0.2, "rounds": 200, "eval_every": 1},
        {"deadline": [0.2, 0.35, 0.7]},
    ),
    "FedBuff": (
        {"algorithm": "fedbuff", "concurrency": 20, "server_optimizer": "sgd", "rounds": 200, "eval_every": 2},
        {"server_learning_rate": [1.0, 2.0, 3.0]},
    ),
    "FedAsync": (
        {"algorithm": "fedasync", "concurrency": 20, "rounds": 2000, "eval_every": 20},
        {"server_learning_rate": [0.2, 0.5, 1.0]},
    ),
}


def write_phones(path: str, speeds: np.ndarray) -> None:
    """Write the hardware profile `phones`, with each device's computing speed and bandwidth scaled by `speeds`."""
    profile = {"gflops": 1.7 * speeds, "upload_mbps": 11.2 * speeds, "download_mbps": 36 * speeds}
    pd.DataFrame(profile | {"latency_ms": 40, "compute_watts": 3.7, "radio_watts": 2}).to_csv(path, index=False)


def write_slow_classes() -> dict[str, Any]:
    """Write data in which only the slowest fifth of the devices hold the classes 8 and 9; return its settings."""
    _, y, x_test, y_test = ddjax.load_dataset("fashion_mnist")[:4]
    rng = np.random.default_rng(0)
    speeds = np.sort(np.exp(rng.normal(size=100)))[::-1]
    owner = np.where(y >= 8, rng.integers(80, 100, len(y)), rng.integers(0, 80, len(y)))
    Path("slow_classes.txt").write_text("".join(f"{device}\n" for device in owner), "utf-8")
    np.savez("slow_classes.npz", x=x_test[y_test >= 8], y=y_test[y_test >= 8])
    write_phones("phones.csv", speeds)
    files = {"partition": "indices:slow_classes.txt", "clock": "phones.csv", "extra_test": "slow_classes.npz"}
    return {"dataset": "fashion_mnist", **files}


def asynchronous_server() -> None:
    """Tune each algorithm by its simulated time to the target, and test it on classes that only slow devices hold."""
    rows, slow_classes = [], write_slow_classes()
    tuning = {"select": "seconds_to_target@validation", "select_megabytes": "inf", "trial_seeds": 1}
    for title, (fixed, grid) in RIVALS.items():
        results = run_once(
            **SERVER, **RANDOM_SPEEDS, **fixed, **grid, **tuning, learning_rate=RATES, target_accuracy=TARGET, seeds=3
        )
        best = {name: float(results[name].iloc[0]) for name in ("learning_rate", *grid)}
        print(f"selected for {title}: {best}", flush=True)
        first = results[results.accuracy_mean >= TARGET].groupby("seed").first().reindex(range(3))
        skewed = run_once(**SERVER, **slow_classes, **fixed, **best, seeds=3)
        last = skewed[skewed.seconds_phones <= BUDGET].groupby("seed").tail(5).groupby("seed")
        scores = (format_interval(last[column].mean(), 2) for column in ("accuracy_mean", "accuracy_extra_mean"))
        rows.append([title, format_interval(first.seconds_phones, 1), format_megabytes(first.MB.mean()), *scores])
    head = ["algorithm", "seconds to 80 %", "MB to 80 %", "accuracy on all classes", "on the classes of slow devices"]
    write_table("asynchronous", head, rows)
