"""Descriptions of a run's differential privacy guarantee: its parameters, and what it does and does not cover."""

from typing import Any

from ddjax.experiments.construction.experiment import Experiment
from ddjax.experiments.guarantees import describe_client_privacy, describe_privacy
from ddjax.text import format_count


def privacy_lines(experiment: Experiment) -> list[str]:
    """Describe the privacy guarantees for the console; return an empty list if the run has no guarantee."""
    lines = []
    if clients := describe_client_privacy(experiment):
        lines = [
            f"privacy    ε ≤ {clients['epsilon']:g} at δ = {clients['delta']:g} for replacing all data of a client, "
            f"with {clients['sampling']}; noise multiplier {clients['noise_multiplier']:g}, clipping norm "
            f"{clients['clipping_norm']:g}",
            *_describe_coverage(clients),
        ]
    if guarantee := describe_privacy(experiment):
        lines += _describe_dp_sgd(guarantee)
    if lines and experiment.secret is None:
        lines.append("           the guarantee is only simulated, because the seed gives away the noise")
    elif lines:
        lines.append("           the noise is secret, and does not follow from the seed")
    return lines


def _describe_dp_sgd(guarantee: dict[str, Any]) -> list[str]:
    least, most = guarantee["noise_multiplier"]
    group_epsilons = guarantee["epsilon_person"]
    noise = f"{least:g} to {most:g}" if least < most else f"{least:g}"
    return [
        f"privacy    ε ≤ {guarantee['epsilon']:g} at δ = {guarantee['delta']:g} for each example of each device, over "
        f"{format_count(guarantee['steps'], 'step')} of DP-SGD; noise multiplier {noise}, "
        f"clipping norm {guarantee['clipping_norm']:g}",
        f"           a person with {', '.join(group_epsilons)} examples on a device: ε ≤ "
        f"{', '.join(f'{epsilon:g}' for epsilon in group_epsilons.values())}; one example replaced by another: ε ≤ "
        f"{guarantee['epsilon_replaced']:g}",
        *_describe_coverage(guarantee),
    ]


def _describe_coverage(guarantee: dict[str, Any]) -> list[str]:
    *unprotected, _files = guarantee["not_covered"]
    return [
        f"           covered: {', '.join(guarantee['covered'])}; publish no other file",
        f"           not covered: {'; '.join(unprotected)}",
    ]
