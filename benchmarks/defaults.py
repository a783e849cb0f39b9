"""The table about the paper's distillation without tuning."""

import warnings
from typing import Any

import numpy as np
import pandas as pd
from common import final_by_seed, format_against, format_megabytes, run_once, write_table
from sklearn.neural_network import MLPClassifier, MLPRegressor
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import StandardScaler

import ddjax

OWN_DATA: dict[str, dict[str, Any]] = {
    "images: Fashion-MNIST": {"dataset": "fashion_mnist", "devices": 8},
    "speech: spoken digits": {"dataset": "free_spoken_digits.npz", "devices": 8},
    "a table: a9a": {"dataset": "a9a", "learning_rate": 0.05},
    "regression: California housing": {"dataset": "california_housing.csv", "target_column": "median_house_value"},
}
CONTENDERS: dict[str, dict[str, Any]] = {
    "local training": {"algorithm": "local"},
    "distillation": {"draws_per_example": 0},
    "`--recommended`": {"recommended": True},
    "D-SGD": {"algorithm": "dsgd"},
}


def format_against_local(results: pd.DataFrame, name: str) -> str:
    """Format the accuracy or the R² of a contender, its difference from local training, and its traffic."""
    scores = final_by_seed(results, "accuracy_mean" if "accuracy_mean" in results else "r2_mean", "row")
    traffic = final_by_seed(results, "MB", "row")[name].mean()
    return f"{format_against(scores, name, 'local training')}<br>{format_megabytes(traffic)} MB"


def score_scikit_learn(settings: dict[str, Any], seed: int) -> float:
    """Train scikit-learn's default MLP on all training examples, and return its accuracy or R² on the test set."""
    data = ddjax.load_dataset(settings["dataset"], seed=seed, target_column=settings.get("target_column", ""))
    y_train, y_test = data.y_train.ravel(), data.y_test.ravel()
    x_train, x_test = (x.reshape(len(x), -1) for x in (data.x_train, data.x_test))
    if not data.has_labels:
        y_train, y_test = [(y - y_train.mean()) / y_train.std() for y in (y_train, y_test)]
    mlp = MLPClassifier if data.has_labels else MLPRegressor
    with warnings.catch_warnings(action="ignore"):  # it may stop at its default number of epochs
        return make_pipeline(StandardScaler(), mlp(random_state=seed)).fit(x_train, y_train).score(x_test, y_test)


def compare_contenders(settings: dict[str, Any]) -> list[str]:
    """Format a cell for each of the `CONTENDERS`."""
    common = settings | {"seed": 1, "seeds": 3, "eval_every": 10**6, "host_devices": 1}
    results = pd.concat(run_once(**common, **change).assign(row=name) for name, change in CONTENDERS.items())
    return [format_against_local(results, name) for name in CONTENDERS]


def without_tuning() -> None:
    """Run the main job on four datasets, and compare it with local training, D-SGD and scikit-learn."""
    rows = []
    for title, settings in OWN_DATA.items():
        pooled = np.mean([score_scikit_learn(settings, seed) for seed in (1, 2, 3)])
        rows.append([title, *compare_contenders(settings), f"{pooled:.3f}"])
    write_table("without tuning", ["data", *CONTENDERS, "scikit-learn, pooled"], rows)
