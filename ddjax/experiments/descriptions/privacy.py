"""Descriptions of a run's differential privacy guarantee: its parameters, and what it does and does not cover."""

from typing import Any

import numpy as np

from ddjax.backend import sharding
from ddjax.experiments.construction import servers
from ddjax.experiments.construction.experiment import Experiment
from ddjax.learning.accountant import other_epsilons
from ddjax.phrases import format_count


def spent_epsilons(experiment: Experiment) -> list[float]:
    """Return the `ε` that each device has spent at the end of the run; empty without DP-SGD."""
    protection = experiment.problem.protection
    return [] if protection is None else [float(f"{spent:.4g}") for spent in sharding.to_host(protection.epsilon)]


def describe_privacy(experiment: Experiment) -> dict[str, Any]:
    """Return the privacy guarantee and what it covers, for `summary.json`; empty without DP-SGD."""
    settings, protection = experiment.settings, experiment.problem.protection
    if protection is None:
        return {}
    rates, noise = (sharding.to_host(array) for array in (protection.rate, protection.noise_multiplier))
    steps = settings.rounds * settings.local_steps
    replaced, groups = other_epsilons(protection, max(1, steps), settings.delta)
    return {
        "epsilon": settings.epsilon,
        "delta": settings.delta,
        "neighbours": "datasets of a device that have the same size and differ in one example, which is null in one",
        "epsilon_replaced": float(f"{replaced:.3g}"),
        "epsilon_person": {str(size): float(f"{epsilon:.3g}") for size, epsilon in groups.items()},
        "steps": steps,
        "sampling": "each example independently",
        "sampling_rate": _rounded_range(rates),
        "noise_multiplier": _rounded_range(noise),
        "clipping_norm": settings.clipping_norm,
        "covered": ["messages", "trained models"],
        "not_covered": list_unprotected(experiment),
    }


def describe_client_privacy(experiment: Experiment) -> dict[str, Any]:
    """Return the guarantee of `--client_epsilon`, for `summary.json`; empty without that setting."""
    settings = experiment.resolved.settings
    if (noise := servers.client_noise_multiplier(settings)) is None:
        return {}
    return {
        "epsilon": settings.client_epsilon,
        "delta": settings.delta,
        "neighbours": "populations that differ in all data of one client",
        "sampling": (
            f"{servers.count_clients(settings)[1]:,} of {settings.devices:,} clients per round, without replacement"
        ),
        "noise_multiplier": float(f"{noise:.4g}"),
        "clipping_norm": settings.update_clipping_norm,
        "covered": ["the server's models"],
        "not_covered": ["what the server itself sees", "who is drawn", *list_unprotected(experiment)[1:]],
    }


def _rounded_range(values: np.ndarray) -> list[float]:
    return [float(f"{value:.4g}") for value in (values.min(), values.max())]


def list_unprotected(experiment: Experiment) -> list[str]:
    """List what the privacy guarantee does not cover: quantities computed from private examples outside DP-SGD."""
    metadata, entry = experiment.facts, experiment.resolved.entry
    inputs = metadata["inputs"]
    scaling = metadata["standardized"]["inputs"]["how"]
    by_column = metadata["columns"] or any(record["how"] == "columns" for record in metadata["standardized"].values())
    noise = metadata["reference"]["source"] == "noise"
    # Pixels are scaled by the reference set, which is public; without one, they are scaled by private examples,
    # as they are beside a reference set from another source.
    private_scale = scaling == "whole" and metadata["reference"]["source"] != "the training data"
    reasons = {
        "the size of each local dataset": True,
        "the mean, median and standard deviation of each column": by_column,
        "the mean and standard deviation of each channel": scaling == "channels",
        "the length to which signals are cut or padded": "signals" in inputs,
        "the names of categories and classes": bool(metadata["columns"]),
        "the mean and standard deviation of the pixels or other inputs, by which they are scaled": private_scale,
        "the value of white, which follows from the largest pixel": scaling == "pixels" and inputs["dtype"] != "uint8",
        "the length to which texts are padded": inputs["tokens"] and "vocabulary_size" not in inputs,
        "the length to which audio clips are cut or padded": "samples" in inputs,
        "the most frequent words, which name the tokens": "next_token" in inputs and not inputs.get("tokenizer"),
        "the mean and standard deviation of the inputs, which the noise reference set matches": (
            noise and not inputs["tokens"]
        ),
        "the private tokens from which the noise reference set is drawn": noise and inputs["tokens"],
        "hyperparameter selection, as each trial spends its own ε": experiment.settings.evaluate_on == "validation",
        f"what {entry.name} reads from private examples outside its local steps": not (
            entry.build.__module__.startswith("ddjax.")
        ),
        "losses on private examples in the result files": True,
    }
    return [text for text, applies in reasons.items() if applies]


def privacy_lines(experiment: Experiment) -> list[str]:
    """Describe the privacy guarantees for the console; return an empty list if the run has no guarantee."""
    lines = []
    if clients := describe_client_privacy(experiment):
        lines = [
            f"privacy    ε ≤ {clients['epsilon']:g} at δ = {clients['delta']:g} for replacing all data of a client, "
            f"with {clients['sampling']}; noise multiplier {clients['noise_multiplier']:g}, clipping norm "
            f"{clients['clipping_norm']:g}",
            f"           covered: the server's models; not covered: {'; '.join(clients['not_covered'])}",
        ]
    if not (guarantee := describe_privacy(experiment)):
        return lines
    least, most = guarantee["noise_multiplier"]
    group_epsilons = guarantee["epsilon_person"]
    noise = f"{least:g} to {most:g}" if least < most else f"{least:g}"
    return [
        *lines,
        f"privacy    ε ≤ {guarantee['epsilon']:g} at δ = {guarantee['delta']:g} for each example of each device, over "
        f"{format_count(guarantee['steps'], 'step')} of DP-SGD; noise multiplier {noise}, "
        f"clipping norm {guarantee['clipping_norm']:g}",
        f"           a person with {', '.join(group_epsilons)} examples on a device: ε ≤ "
        f"{', '.join(f'{epsilon:g}' for epsilon in group_epsilons.values())}; one example replaced by another: ε ≤ "
        f"{guarantee['epsilon_replaced']:g}",
        "           covered: messages and trained models",
        f"           not covered: {'; '.join(guarantee['not_covered'])}",
    ]
