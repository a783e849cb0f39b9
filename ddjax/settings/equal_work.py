"""The check that algorithms are compared with equal local work, optimizers and private examples."""

import itertools
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from ddjax.errors import InputError
from ddjax.settings.record import Decision, Origin

# What must be equal → the settings that determine it.
_ASPECTS = {
    "local work": ("local_steps", "local_epochs"),
    "optimizers": ("optimizer",),
    "private examples": ("reference_dataset",),
}
WORK = tuple(itertools.chain(*_ASPECTS.values()))
_CONDITIONS = "dataset", "models", "partition"  # runs that differ in these are not compared with each other
# Name → value and origin, as JSON has them.
Work = Mapping[str, Sequence[Any]]


def select_work(decisions: Mapping[str, Decision]) -> Work:
    """Return the part of a run's record that `check_equal_work` reads."""
    names = "algorithm", "recommended", *_CONDITIONS, *WORK
    return {name: decisions[name][:2] for name in names if name in decisions}


def check_equal_work(runs: Iterable[Work], remedy: str = "give") -> None:
    """Raise `InputError` if defaults, and not the user, make two algorithms unequal; `remedy` precedes the flag."""
    groups: dict[tuple, list[Work]] = {}
    for run in runs:
        if not run["recommended"][0]:
            groups.setdefault(tuple(run[name][0] for name in _CONDITIONS if name in run), []).append(run)
    for group, (aspect, names) in itertools.product(groups.values(), _ASPECTS.items()):
        defaults = dict(filter(None, (_find_default(run, names) for run in group)))
        flags = [*defaults]
        if len(flags) < 2 or defaults[flags[0]] == defaults[flags[1]]:
            continue
        flags.sort(key=lambda flag: flag == "")
        preferred, rival = flags[:2]
        # Some algorithms need SGD or a reference set, so all must have these.
        equal = {"optimizers": "--optimizer=sgd", "private examples": "--reference_size"}.get(aspect, preferred)
        raise InputError(
            f"the defaults give the algorithms different {aspect}, because {defaults[preferred]} has {preferred}, "
            f"unlike {defaults[rival]}; {remedy} {equal} for all of them"
        )


def _find_default(run: Work, names: Sequence[str]) -> tuple[str, str] | None:
    """Return the flag that a run prefers, which may be empty, and its algorithm; `None` if the user has decided."""
    origins = {name: run[name][1] for name in names if name in run}
    if not origins or {*origins.values()} - {Origin.DEFAULT, Origin.PREFERRED}:
        return None
    flags = [f"--{name}={run[name][0]}" for name, origin in origins.items() if origin == Origin.PREFERRED]
    return " ".join(flags), run["algorithm"][0]
