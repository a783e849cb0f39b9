"""Estimates for a sweep over many numbers of devices, which builds only some of its programs before it begins.

Which programs are built depends only on the whole list of runs, so all shards and the dry run get equal estimates.
"""

import bisect
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

from ddjax.experiments.construction import execution, factory, inputs
from ddjax.settings.grids import blaming
from ddjax.settings.objects import bind_components
from ddjax.sweeps.estimates import Estimate
from ddjax.sweeps.plan import SweepRun

_ALWAYS_BUILT = 8  # numbers of devices
_GAP = 2  # largest ratio of two built numbers; a quadratic cost between them is then off by at most an eighth
_LINEAR = (
    "operations",
    "compiling",
    "memory",
    "round_memory",
    "overhead",
    "work",
    "state_bytes",
    "dataset_bytes",
    "examples",
    "local_tests",
)


class Neighbors(NamedTuple):
    """The built runs with the next smaller and the next larger number of devices."""

    lower: SweepRun
    upper: SweepRun


def find_family(run: SweepRun) -> tuple:
    """Return a key that is equal for runs whose programs differ only in the number of devices."""
    return tuple(item for item in run.program if item[0] != "devices")


def find_neighbors(firsts: Sequence[SweepRun]) -> dict[str, Neighbors]:
    """Return name → neighbours for those of the first runs of all programs that need not be built."""
    families: dict[tuple, list[SweepRun]] = {}
    for run in firsts:
        if not run.settings.autotune:
            families.setdefault(find_family(run), []).append(run)
    neighbors: dict[str, Neighbors] = {}
    for family in families.values():
        runs = sorted(family, key=lambda run: run.settings.devices)
        counts = [run.settings.devices for run in runs]
        lower = 0
        while len(runs) > _ALWAYS_BUILT and lower < len(runs) - 1:
            upper = max(lower + 1, bisect.bisect_right(counts, _GAP * counts[lower]) - 1)
            neighbors |= {run.name: Neighbors(runs[lower], runs[upper]) for run in runs[lower + 1 : upper]}
            lower = upper
    return neighbors


def interpolate_estimate(run: SweepRun, neighbors: Neighbors, lower: Estimate, upper: Estimate) -> Estimate:
    """Interpolate a run's costs between its neighbours; the other fields are those of the larger one."""
    fewest, most = (neighbor.settings.devices for neighbor in neighbors)
    share = (run.settings.devices - fewest) / (most - fewest)

    def interpolate[Amount: (int, float)](low: Amount, high: Amount) -> Amount:
        return type(high)(low + share * (high - low))

    amounts = {name: interpolate(getattr(lower, name), getattr(upper, name)) for name in _LINEAR}
    workload = upper.workload._replace(
        divisible=interpolate(lower.workload.divisible, upper.workload.divisible),
        parts=interpolate(lower.workload.parts, upper.workload.parts),
    )
    return upper._replace(**amounts, workload=workload, warnings=(), details=(), traces={}, compiled_share=None)


def check_networks(runs: Sequence[SweepRun]) -> None:
    """Raise `InputError` if the number of devices of a run suits neither its graph nor its shares of models."""
    for run in runs:
        settings = bind_components(run.settings)
        with blaming(run.grid.name), blaming(f"run {run.label}"), execution.precision_scope(settings):
            inputs.device_groups(settings)
            mixer = factory.build_mixer(settings.entry.mixes, settings, factory.collect_hyperparameters(settings))
            factory.build_run_topology(settings, mixer)


def estimate_programs(
    needed: Sequence[SweepRun],
    firsts: Sequence[SweepRun],
    measure: Callable[[Sequence[SweepRun]], Iterator[tuple[SweepRun, Estimate]]],
    check: Callable[[Sequence[SweepRun]], None],
) -> dict[str, Estimate]:
    """Return name → estimate for the `needed` ones of the `firsts`, which are the first runs of all programs.

    `measure` builds and estimates runs, and `check` calls `check_networks` for those that are not built.
    """
    neighbors = find_neighbors(firsts)
    built = {member.name: member for run in needed for member in neighbors.get(run.name, [run])}
    estimates = {run.name: estimate for run, estimate in measure([*built.values()])} if built else {}
    interpolated = []
    uncertain = []
    for run in (run for run in needed if run.name in neighbors):
        lower, upper = (estimates[neighbor.name] for neighbor in neighbors[run.name])
        if lower.accelerators == upper.accelerators:
            estimates[run.name] = interpolate_estimate(run, neighbors[run.name], lower, upper)
            interpolated.append(run)
        else:
            uncertain.append(run)
    if interpolated:
        check(interpolated)
    if uncertain:
        estimates |= {run.name: estimate for run, estimate in measure(uncertain)}
    return estimates
