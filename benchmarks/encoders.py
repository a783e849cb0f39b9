"""Twelve devices with six text encoders on CLINC150. docs/pretrained.md has the command that makes `encoders.npz`.

Each algorithm has four trials on validation data, and the best one runs with three seeds.
"""

import itertools
import math
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pandas as pd
import scipy.linalg
from common import format_against, format_megabytes, run_once, store_once, write_table

from ddjax.experiments import build

SEEDS = 3
SETTINGS = {
    "dataset": "encoders.npz",
    "models": "linear",
    "devices": 12,
    "examples_per_device": 300,
    "dirichlet_alpha": 0.1,
    "logit_adjustment": 1,
    "reference_size": 1500,
    "validation_examples": 1000,
    "eval_every": 400,
}
BASELINE = "DS-FL, one exchange of classes"


def list_trials(fixed: dict[str, Any], **varied: tuple) -> list[dict[str, Any]]:
    """Return the fixed settings with each combination of the varied ones."""
    return [fixed | dict(zip(varied, values, strict=True)) for values in itertools.product(*varied.values())]


TRIALS = {
    "Local training": list_trials(
        {"algorithm": "local", "rounds": 400, "optimizer": "adam"},
        learning_rate=(0.001, 0.003),
        logit_adjustment=(0, 1),
    ),
    "Distillation, rule of the paper": list_trials(
        {"algorithm": "distillation", "rounds": 400, "topology": "random_regular:4", "compressor": "top_classes:3"}
        | {"divergence": "kl", "optimizer": "adam", "reference_batch_size": 256, "draws_per_example": 0},
        learning_rate=(0.001, 0.003),
        distillation_weight=(1, 3),
    ),
    BASELINE: list_trials(
        {"algorithm": "ds_fl", "rounds": 1, "local_steps": 400, "compressor": "top_classes:1"}
        | {"reference_batch_size": 1500, "distillation_epochs": 10},
        learning_rate=(0.03, 0.1),
        sharpening_temperature=(0.01, 0.03),
    ),
    "Compressed FedDF, 4 bits": list_trials(
        {"algorithm": "compressed_feddf", "rounds": 40, "local_steps": 10, "compressor": "bits:4"}
        | {"reference_batch_size": 1500},
        learning_rate=(0.1, 0.3),
        server_learning_rate=(0.0003, 0.001),
    ),
    "A server fuses 1-bit heads once": list_trials({"rotates": False}, rate=(0.0003, 0.0005), decay=(0.1, 1.0)),
    "The same, in principal axes": list_trials({"rotates": True}, rate=(0.001, 0.003), decay=(0.1, 1.0)),
}


@jax.jit
def fit_head(x: jax.Array, y: jax.Array, prior: jax.Array, rate: float, decay: float) -> jax.Array:
    """Train a linear head `[D, K]` on all examples at once, with logit adjustment by the class counts `prior`."""
    optimizer = optax.adamw(rate, weight_decay=decay)

    def compute_loss(head: jax.Array) -> jax.Array:
        return optax.softmax_cross_entropy_with_integer_labels(x @ head + jnp.log(prior), y).mean()

    def step(carry: tuple, _: None) -> tuple[tuple, None]:
        head, state = carry
        updates, state = optimizer.update(jax.grad(compute_loss)(head), state, head)
        return (head + updates, state), None

    head = jnp.zeros((x.shape[1], len(prior)))
    return jax.lax.scan(step, (head, optimizer.init(head)), length=100)[0][0]


def fuse_once(seed: int, rotates: bool, rate: float, decay: float, evaluate_on: str) -> tuple[float, float]:
    """Return the accuracy and the MB if a server gets each head once, labels the reference set, and returns new heads.

    The server runs every encoder, so the reference set costs no traffic. A head travels as signs and class scales.
    With `rotates`, each encoder comes with the principal axes of its features, in which Adam converges better.
    """
    experiment = build(**SETTINGS, algorithm="ds_fl", seed=seed, evaluate_on=evaluate_on)
    data = jax.tree.map(np.asarray, experiment.problem._replace(network=None))
    widths = experiment.facts["inputs"]["feature_extractor"]["widths"]
    bounds = itertools.pairwise(itertools.accumulate(widths, initial=0))
    views = [slice(*pair) for pair in bounds for _ in range(len(data.private_counts) // len(widths))]
    if rotates:
        blocks = np.split(data.reference, np.cumsum(widths)[:-1], 1)
        axes = scipy.linalg.block_diag(*(np.linalg.svd(block, full_matrices=False).Vh.T for block in blocks))
        data = data._replace(x=data.x @ axes, reference=data.reference @ axes, x_test=data.x_test @ axes)
    classes = experiment.facts["outputs"]

    def send_head(x: np.ndarray, y: np.ndarray, prior: np.ndarray) -> jax.Array:
        head = fit_head(x, y, prior, rate, decay)
        return jnp.sign(head) * jnp.abs(head).mean(0)

    votes = 0
    for indices, count, view in zip(data.private_indices, data.private_counts, views, strict=True):
        x, y = data.x[indices[:count], view], data.y[indices[:count]]
        counts = np.bincount(y, minlength=classes)
        logits = data.reference[:, view] @ send_head(x, y, counts + 1e-3)
        votes += jax.nn.softmax(logits, where=counts > 0)
    labels = jnp.argmax(votes, 1)
    heads = [send_head(data.reference[:, view], labels, np.ones(classes)) for view in views]
    hits = [(data.x_test[:, view] @ head).argmax(1) == data.y_test for head, view in zip(heads, views, strict=True)]
    sent = sum(2 * (math.ceil(head.size / 8) + 4 * classes) + math.ceil(classes / 8) for head in heads)
    return float(np.mean(hits)), sent / 1e6


def run_trial(trial: dict[str, Any], seeds: int = 1, evaluate_on: str = "validation") -> pd.DataFrame:
    """Return the final accuracy and the traffic for each seed."""
    if "algorithm" in trial:
        results = run_once(**SETTINGS | trial, seeds=seeds, evaluate_on=evaluate_on)
        return results[results["round"] == trial["rounds"]].set_index("seed")

    def fuse() -> pd.DataFrame:
        rows = [fuse_once(seed, **trial, evaluate_on=evaluate_on) for seed in range(seeds)]
        return pd.DataFrame(rows, columns=["accuracy_mean", "MB"])

    return store_once(fuse, SETTINGS | trial | {"seeds": seeds, "evaluate_on": evaluate_on})


def validate(trial: dict[str, Any]) -> float:
    """Return the validation accuracy of a trial."""
    return run_trial(trial).accuracy_mean.item()


def different_encoders() -> None:
    """Compare algorithms for devices whose heads sit on different pretrained encoders."""
    selected = {name: max(trials, key=validate) for name, trials in TRIALS.items()}
    results = {name: run_trial(trial, SEEDS, "test") for name, trial in selected.items()}
    accuracy = pd.DataFrame({name: runs.accuracy_mean for name, runs in results.items()})
    rows = [
        [name, format_against(accuracy, name, BASELINE), format_megabytes(results[name].MB.mean())] for name in TRIALS
    ]
    write_table("encoders", ["algorithm", "test accuracy", "MB"], rows, "pretrained.md")
