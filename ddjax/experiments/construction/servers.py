"""Optional features of a server: clipping, client-level privacy, deadlines and over-selection."""

import math

from ddjax.algorithms.clipping import ClippedAverage, clipped_average
from ddjax.learning import Population
from ddjax.learning.accountant import calibrate_client_noise
from ddjax.learning.draws import count_from_fraction
from ddjax.settings.record import Record
from ddjax.simulation.deadline import with_deadline
from ddjax.types import Algorithm


def count_clients(settings: Record) -> tuple[int, int]:
    """Return how many client updates a server waits for in a round, and how many devices it samples to get them."""
    awaited = count_from_fraction(settings.sampled_fraction, settings.devices)
    return awaited, min(math.ceil(awaited * (1 + settings.over_selection) - 1e-9), settings.devices)


def drawn_fraction(settings: Record) -> float:
    """Return the fraction of the devices that a server samples, including the extra devices for over-selection."""
    return count_clients(settings)[1] / settings.devices if settings.over_selection else settings.sampled_fraction


def client_noise_multiplier(settings: Record) -> float | None:
    """Return the noise multiplier (noise relative to the clipping norm) for `--client_epsilon`; `None` if unset."""
    if not (epsilon := settings.client_epsilon):
        return None
    return calibrate_client_noise(
        settings.devices, count_clients(settings)[1], settings.rounds, epsilon, settings.delta
    )


def build_clipping(settings: Record) -> ClippedAverage | None:
    """Build the hook `aggregate` for `--update_clipping_norm` and `--client_epsilon`; `None` without them."""
    norm = settings.update_clipping_norm
    return clipped_average(norm, client_noise_multiplier(settings)) if norm else None


def add_deadline(algorithm: Algorithm, population: Population, settings: Record) -> Algorithm:
    """Wrap an algorithm so that its server ignores stragglers, according to `--deadline` and `--over_selection`."""
    awaited, drawn = count_clients(settings)
    # A server that cannot draw devices does not wait for those that sit out.
    awaited = min(awaited, count_from_fraction(settings.participation, settings.devices))
    return with_deadline(algorithm, population, drawn, awaited, settings.deadline or math.inf)
