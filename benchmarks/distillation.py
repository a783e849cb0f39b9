"""The recipe of the small CNNs."""

from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
from common import run_once
from models import TinyCNN

import ddjax

AUGMENTED = "augmented_distillation"
IID, SKEWED = {"partition": "iid"}, {"dirichlet_alpha": 0.1, "logit_adjustment": 1.0}
CNNS = {
    **{"dataset": "cifar10_16.npz", "models": TinyCNN, "devices": 8, "examples_per_device": 1000},
    **{"reference_size": 600, "validation_examples": 2000, "batch_size": 32, "augment": "crop:2+flip"},
    **{"optimizer": "nesterov", "weight_decay": 0.0005, "learning_rate": 0.1, "eval_every": 10**6},
}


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
