"""The tables about the defaults of the paper's distillation."""

import warnings
from typing import Any

import numpy as np
import pandas as pd
from common import final_by_seed, format_against, format_difference, format_megabytes, run_once, write_table
from sklearn.feature_extraction.text import TfidfVectorizer
from sklearn.neural_network import MLPClassifier, MLPRegressor
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import StandardScaler
from uniform_start import uniform_start

import ddjax

SPEECH = {"dataset": "free_spoken_digits.npz", "models": "mlp_32", "validation_examples": 500}
FASHION = {"dataset": "fashion_mnist", "models": "linear", "examples_per_device": 200, "validation_examples": 2000}
FEW_EXAMPLES = FASHION | {"examples_per_device": 50, "reference_size": 256}
SHORT = {"rounds": 200, "topology": "torus", "dirichlet_alpha": 0.3, "learning_rate_schedule": "cosine"}
MIXED = {"models": "linear:4+mlp_32:2+lenet:2", "devices": 8, "reference_size": 600, "rounds": 1000}
PROBLEMS: dict[str, dict[str, Any]] = {
    "Fashion-MNIST, 16 MLPs, cosine schedule": FEW_EXAMPLES | SHORT | {"models": "mlp_32", "learning_rate": 0.1},
    "Fashion-MNIST, 16 linear models": FASHION,
    "Fashion-MNIST, 256 linear models": FEW_EXAMPLES | {"devices": 256, "rounds": 400},
    "Fashion-MNIST, three architectures": FASHION | MIXED,
    "spoken digits, 16 MLPs": SPEECH,
    "`digits`, 32 MLPs": {"devices": 32, "validation_examples": 200},
    "a9a, 16 MLPs": {"dataset": "a9a", "examples_per_device": 200, "validation_examples": 3000},
}
# The rule was chosen with the seeds 0 to 3, and its factor for momentum with the seeds up to 6.
VALIDATION = {"devices": 16, "evaluate_on": "validation", "eval_every": 10**6, "host_devices": 1, "seed": 4, "seeds": 3}
WEIGHTS = [1, 3, 10]
OWN_DATA: dict[str, dict[str, Any]] = {
    "images: Fashion-MNIST": {"dataset": "fashion_mnist", "devices": 8},
    "speech: spoken digits": {"dataset": "free_spoken_digits.npz", "devices": 8},
    "text: CLINC150": {"dataset": "clinc150.npz", "devices": 8},
    "text: film reviews": {"dataset": "txt_sentoken", "devices": 8},
    "a table: a9a": {"dataset": "a9a"},
    "regression: California housing": {"dataset": "california_housing.csv", "target_column": "median_house_value"},
}
CONTENDERS: dict[str, dict[str, Any]] = {
    "local training": {"algorithm": "local"},
    "the default": {},
    "`--recommended`": {"recommended": True},
    "D-SGD": {"algorithm": "dsgd"},
}


def list_optimizers(problem: dict[str, Any]) -> list[dict[str, Any]]:
    """List the settings of the optimizer with which a problem runs; only two problems also run with momentum."""
    rate = problem.get("learning_rate", 0.05)
    optimizers = [{"learning_rate": rate}, {"learning_rate": rate / 5}]
    if problem in (SPEECH, FASHION):
        optimizers.append({"learning_rate": rate / 5, "optimizer": "momentum", "seed": 7})
    return optimizers


def compare_with_constants(settings: dict[str, Any]) -> str:
    """Format the accuracy with the default weight, and its difference from that with the best constant weight."""
    settings = settings | {"consensus": uniform_start.name}
    constants = final_by_seed(run_once(**settings, distillation_weight=WEIGHTS), by="distillation_weight")
    best = constants.mean().idxmax()
    default = final_by_seed(run_once(**settings)).distillation
    return f"{default.mean():.3f} ({format_difference(default - constants[best])})<br>`ρ` = {best:g}"


def default_weight() -> None:
    """Compare the default distillation weight with the best of three constants, on validation data."""
    head = ["problem", "SGD", "a fifth of the learning rate", "a fifth, with momentum"]
    rows = []
    for title, problem in PROBLEMS.items():
        cells = [compare_with_constants(VALIDATION | problem | optimizer) for optimizer in list_optimizers(problem)]
        rows.append([title, *cells, ""][: len(head)])
    write_table("default weight", head, rows)


def format_against_local(results: pd.DataFrame, name: str) -> str:
    """Format the accuracy or the R² of a contender, its difference from local training, and its traffic."""
    scores = final_by_seed(results, "accuracy_mean" if "accuracy_mean" in results else "r2_mean", "row")
    traffic = final_by_seed(results, "MB", "row")[name].mean()
    return f"{format_against(scores, name, 'local training')}<br>{format_megabytes(traffic)} MB"


def score_scikit_learn(settings: dict[str, Any], seed: int) -> float:
    """Train scikit-learn's default MLP on all training examples, and return its accuracy or R² on the test set."""
    data = ddjax.load_dataset(settings["dataset"], seed=seed, target_column=settings.get("target_column", ""))
    y_train, y_test = data.y_train.ravel(), data.y_test.ravel()
    if data.tokens:
        x_train, x_test = data.raw.train, data.raw.test
    else:
        x_train, x_test = (x.reshape(len(x), -1) for x in (data.x_train, data.x_test))
    if not data.has_labels:
        y_train, y_test = [(y - y_train.mean()) / y_train.std() for y in (y_train, y_test)]
    features = TfidfVectorizer() if data.tokens else StandardScaler()
    mlp = MLPClassifier if data.has_labels else MLPRegressor
    with warnings.catch_warnings(action="ignore"):  # it may stop at its default number of epochs
        return make_pipeline(features, mlp(random_state=seed)).fit(x_train, y_train).score(x_test, y_test)


def compare_contenders(settings: dict[str, Any]) -> list[str]:
    """Format a cell for each of the `CONTENDERS`."""
    common = settings | {"seed": 1, "seeds": 3, "eval_every": 10**6, "host_devices": 1}
    results = pd.concat(run_once(**common, **change).assign(row=name) for name, change in CONTENDERS.items())
    return [format_against_local(results, name) for name in CONTENDERS]


def without_tuning() -> None:
    """Run the main job on six datasets, and compare it with local training, D-SGD and scikit-learn."""
    rows = []
    for title, settings in OWN_DATA.items():
        pooled = np.mean([score_scikit_learn(settings, seed) for seed in (1, 2, 3)])
        rows.append([title, *compare_contenders(settings), f"{pooled:.3f}"])
    write_table("without tuning", ["data", *CONTENDERS, "scikit-learn, pooled"], rows)
