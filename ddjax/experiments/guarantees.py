"""The differential privacy guarantee of a run, as its records state it."""

import decimal
from typing import Any

import numpy as np

from ddjax.backend import sharding
from ddjax.experiments.construction import servers
from ddjax.experiments.construction.experiment import Experiment
from ddjax.experiments.file_names import CONFIG, DATA_DIGESTS
from ddjax.learning.accountant import other_epsilons

_UNPROTECTED = (
    "the size of each local dataset",
    "the format of the data",
    "the reference set and the test set",
    f"all other files, such as results, checkpoints and {DATA_DIGESTS}",
)


def spent_epsilons(experiment: Experiment) -> list[float]:
    """Return the `ε` that each device has spent at the end of the run; empty without DP-SGD."""
    protection = experiment.problem.protection
    return [] if protection is None else [float(f"{spent:.4g}") for spent in sharding.to_host(protection.epsilon)]


def describe_privacy(experiment: Experiment) -> dict[str, Any]:
    """Return the privacy guarantee and what it covers, for `summary.json`; empty without DP-SGD."""
    settings, protection = experiment.record, experiment.problem.protection
    if protection is None:
        return {}
    rates, noise = (sharding.to_host(array) for array in (protection.rate, protection.noise_multiplier))
    steps = experiment.private_steps
    replaced, groups = other_epsilons(protection, max(1, steps), settings.delta)
    return {
        "epsilon": settings.epsilon,
        "delta": settings.delta,
        "neighbours": "datasets of a device that have the same size and differ in one example, which is null in one",
        "epsilon_replaced": _round_up(replaced),
        "epsilon_person": {str(size): _round_up(epsilon) for size, epsilon in groups.items()},
        "steps": steps,
        "sampling": "each example independently",
        "sampling_rate": _rounded_range(rates),
        "noise_multiplier": _rounded_range(noise),
        "clipping_norm": settings.clipping_norm,
        "simulated": experiment.secret is None,
        "covered": ["messages", "the folder models", CONFIG],
        "not_covered": [*_UNPROTECTED],
    }


def describe_client_privacy(experiment: Experiment) -> dict[str, Any]:
    """Return the guarantee of `--client_epsilon`, for `summary.json`; empty without that setting."""
    settings = experiment.record
    if (noise := servers.client_noise_multiplier(settings)) is None:
        return {}
    return {
        "epsilon": settings.client_epsilon,
        "delta": settings.delta,
        "neighbours": "populations that differ in all examples of one client, but not in their number",
        "sampling": (
            f"{servers.count_clients(settings)[1]:,} of {settings.devices:,} clients per round, without replacement"
        ),
        "noise_multiplier": float(f"{noise:.4g}"),
        "clipping_norm": settings.update_clipping_norm,
        "simulated": experiment.secret is None,
        "covered": ["the server's models", "the folder models", CONFIG],
        "not_covered": ["what the server itself sees", "who is drawn", *_UNPROTECTED],
    }


def _round_up(bound: float) -> float:
    return float(decimal.Context(3, decimal.ROUND_CEILING).create_decimal(bound))


def _rounded_range(values: np.ndarray) -> list[float]:
    return [float(f"{value:.4g}") for value in (values.min(), values.max())]
