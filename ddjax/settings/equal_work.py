"""The check that algorithms are compared with equal local work, optimizers and private examples."""

import itertools
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from ddjax.errors import InputError
from ddjax.settings.record import Decision, Origin

_LOCAL = "local work"
# What must be equal → the settings that determine it.
_ASPECTS = {
    _LOCAL: ("local_steps", "local_epochs"),
    "optimizers": ("optimizer",),
    "private examples": ("reference_dataset",),
}
WORK = tuple(itertools.chain(*_ASPECTS.values()))
_CONDITIONS = "dataset", "models", "partition"  # runs that differ in these are not compared with each other
# Name → value and origin, as JSON has them.
Work = Mapping[str, Sequence[Any]]


def select_work(decisions: Mapping[str, Decision]) -> Work:
    """Return the part of a run's record that `check_equal_work` reads."""
    names = "algorithm", "recommended", "batch_size", *_CONDITIONS, *WORK
    return {name: decisions[name][:2] for name in names if name in decisions}


def check_equal_work(runs: Iterable[Work], remedy: str = "give") -> None:
    """Raise `InputError` if defaults, and not the user, make two algorithms unequal; `remedy` precedes the flag."""
    groups: dict[tuple, list[Work]] = {}
    for run in runs:
        if not run["recommended"][0]:
            groups.setdefault(tuple(run[name][0] for name in _CONDITIONS if name in run), []).append(run)
    for group, (aspect, names) in itertools.product(groups.values(), _ASPECTS.items()):
        defaults = sorted({*filter(None, (_find_default(run, names) for run in group))}, key=lambda x: (not x[0], x))
        for (flag, algorithm), (other_flag, rival) in itertools.combinations(defaults, 2):
            if flag != other_flag and algorithm != rival:
                raise InputError(
                    f"the defaults give the algorithms different {aspect}, because {algorithm} has {flag}, "
                    f"unlike {rival}; {remedy} {_choose_common_flag(aspect, flag, group)} for all of them"
                )


def _lacks_local_steps(run: Work) -> bool:
    """Return whether a run takes gradients, but no setting gives it several per round, as in a method."""
    return "batch_size" in run and run.keys().isdisjoint(_ASPECTS[_LOCAL])


def _find_default(run: Work, names: Sequence[str]) -> tuple[str, str] | None:
    """Return the flag that a run prefers, which may be empty, and its algorithm; `None` if the user has decided."""
    if names == _ASPECTS[_LOCAL] and _lacks_local_steps(run):
        return "", run["algorithm"][0]
    origins = {name: run[name][1] for name in names if name in run}
    if not origins or {*origins.values()} - {Origin.DEFAULT, Origin.PREFERRED}:
        return None
    flags = [f"--{name}={run[name][0]}" for name, origin in origins.items() if origin == Origin.PREFERRED]
    return " ".join(flags), run["algorithm"][0]


def _choose_common_flag(aspect: str, preferred: str, runs: Sequence[Work]) -> str:
    """Return a flag that all runs can follow; some algorithms need SGD, a reference set, or a single step."""
    if aspect == _LOCAL:
        return "--local_steps=1" if any(map(_lacks_local_steps, runs)) else preferred
    return "--optimizer=sgd" if aspect == "optimizers" else "--reference_size"
