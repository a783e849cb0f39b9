"""The comparison of distillation with its rivals on different architectures, and the recipe of the small CNNs."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
from common import final_by_seed, format_against, format_cells, run_once, write_table
from models import TinyCNN

import ddjax
from ddjax.experiments.options.titles import algorithm_title

AUGMENTED = "augmented_distillation"
RING = {"devices": 16, "rounds": 800, "learning_rate_schedule": "cosine", "eval_every": 10**6}
IID, SKEWED = {"partition": "iid"}, {"dirichlet_alpha": 0.1, "logit_adjustment": 1.0}
FASHION = RING | {"dataset": "fashion_mnist", "examples_per_device": 200, "validation_examples": 2000}
CNNS = {
    **{"dataset": "cifar10_16.npz", "models": TinyCNN, "devices": 8, "examples_per_device": 1000},
    **{"reference_size": 600, "validation_examples": 2000, "batch_size": 32, "augment": "crop:2+flip"},
    **{"optimizer": "nesterov", "weight_decay": 0.0005, "learning_rate": 0.1, "eval_every": 10**6},
}
MIXED = {
    "Fashion-MNIST": FASHION
    | {"devices": 12, "models": "linear:4+mlp_100:4+lenet:4", "activation": "relu", "topology": "random_regular:3"}
    | {"dirichlet_alpha": 0.3, "logit_adjustment": 1.0, "examples_per_device": 300, "reference_size": 2000}
    | {"local_steps": 2, "rounds": 400, "learning_rate": 0.1},
    "CLINC150": RING
    | SKEWED
    | {"dataset": "clinc150_features.npz", "standardize": "whole", "models": "linear:8+mlp:8", "rounds": 1600}
    | {"examples_per_device": 600, "reference_size": 2000, "validation_examples": 1000, "learning_rate": 0.3},
}
STEPS = [float(f"{digit}e{power}") for power in range(-5, 5) for digit in (1, 3)]
VALUES: dict[str, list] = {
    "divergence": ["squared_euclidean", "cross_entropy"],
    "distillation_epochs": [1, 2, 4, 8, 16],
    "server_epochs": [1, 3, 10, 30],
}
# What each algorithm sends, its fixed settings, and the values from which its tuning starts.
RIVALS: dict[str, tuple[str, dict[str, Any], dict[str, Any]]] = {
    AUGMENTED: ("soft decisions", {}, {"distillation_weight": 10.0}),
    "dual_distillation": ("logits", {}, {"divergence": "cross_entropy"}),
    "distillation": (
        "soft decisions",
        {"consensus": "tracking"},
        {"divergence": "cross_entropy", "distillation_weight": 3.0},
    ),
    "server_distillation": ("soft decisions", {}, {"divergence": "cross_entropy", "distillation_weight": 3.0}),
    "cmfd": ("soft decisions", {"divergence": "cross_entropy"}, {"sharing_rate": 0.1}),
    # Adam is the optimizer of FedMD's authors. With SGD and 150 classes, even 8 epochs per round are too few.
    "fedmd": ("logits", {"optimizer": "adam"}, {"distillation_epochs": 1}),
    "feddf": ("parameters", {"local_steps": 8, "server_epochs": 10}, {"server_learning_rate": 0.003}),
    "local": ("nothing", {}, {}),
}
NOISE = 0.002  # gain in validation accuracy that does not count as one


def write_small_cifar10() -> None:
    """Write CIFAR-10 at 16×16 pixels to `cifar10_16.npz`, unless that file exists."""
    if Path("cifar10_16.npz").exists():
        return
    x, y, x_test, y_test = ddjax.load_dataset("cifar10")[:4]
    small = [part.reshape(-1, 16, 2, 16, 2, 3).mean((2, 4)).round().astype(np.uint8) for part in (x, x_test)]
    np.savez("cifar10_16.npz", x_train=small[0], y_train=y, x_test=small[1], y_test=y_test)


def train_cnns(**settings: Any) -> pd.DataFrame:
    """Train eight small CNNs on CIFAR-10 at 16×16 pixels for 50 epochs, with three seeds."""
    write_small_cifar10()
    rounds = 50 * 1000 // 32 // settings.get("local_steps", 1)
    return run_once(**CNNS | settings, rounds=rounds, learning_rate_schedule=f"cosine:{rounds // 10}", seeds=3)


def without_reference() -> None:
    """Compare the algorithms that need no reference set, with their recommended settings, on local test sets."""
    settings = {"models": "mlp:4+mlp_64_32:4", "devices": 8, "local_epochs": 1, "rounds": 60, "private_test": 0.2}
    names = ["local", "fml", "fedtgp", "fedproto"]
    results = run_once(**settings, algorithm=names, recommended=True, seed=20, seeds=5)
    scores = [final_by_seed(results, column) for column in ("accuracy_private_mean", "accuracy_mean")]
    rows = [[algorithm_title(name), *(format_against(score, name, "local") for score in scores)] for name in names]
    write_table("no reference", ["algorithm", "local test sets", "common test set"], rows)


def _list_neighbors(point: dict[str, Any]) -> Iterator[dict[str, Any]]:
    """Yield the points that differ in one hyperparameter: by a factor of about 3, or by one place in `VALUES`."""
    for name, value in point.items():
        values = VALUES.get(name, STEPS)
        for place in (values.index(value) + 1, values.index(value) - 1):
            if 0 <= place < len(values):
                yield point | {name: values[place]}


def tune(settings: dict[str, Any], point: dict[str, Any]) -> dict[str, Any]:
    """Climb on validation data, with SGD and then with Adam (or only the fixed optimizer), to a local maximum."""

    def score(trial: dict[str, Any]) -> float:
        last = run_once(**settings | trial, evaluate_on="validation").iloc[-1]
        return last.accuracy_mean if last.status == "done" else 0.0

    peaks = []
    for optimizer, rate in (("sgd", settings["learning_rate"]), ("adam", 0.003)):
        if settings.get("optimizer", optimizer) != optimizer:
            continue
        fixed = {"optimizer": optimizer}
        better: dict[str, Any] | None = point | {"learning_rate": rate}
        while better:
            point, bar = better, score(better | fixed) + NOISE
            better = next((trial for trial in _list_neighbors(point) if score(trial | fixed) > bar), None)
        peaks.append(point | fixed)
    return max(peaks, key=score)


def run_tuned(name: str, problem: str) -> pd.DataFrame:
    """Tune one of the `RIVALS` on a problem of `MIXED`, and run the selected settings with three seeds."""
    common, (_, fixed, start) = MIXED[problem], RIVALS[name]
    settings = common | fixed | {"algorithm": name}
    settings["rounds"] = common["rounds"] * common.get("local_steps", 1) // settings.get("local_steps", 1)
    best = tune(settings, start)
    print(f"selected for {name} on {problem}: {best}", flush=True)
    return run_once(**settings | best, seeds=3)


def different_architectures() -> None:
    """Tune and compare the algorithms that use a reference set, on devices with different architectures."""
    columns = {
        problem: format_cells(pd.concat([run_tuned(name, problem) for name in RIVALS]), RIVALS, AUGMENTED)
        for problem in MIXED
    }
    rows = [
        [algorithm_title(name), RIVALS[name][0], *cells] for name, *cells in zip(RIVALS, *columns.values(), strict=True)
    ]
    write_table("architectures", ["algorithm", "sends", *columns], rows)
