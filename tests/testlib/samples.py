"""Fixed samples of the cases of generated checks."""

import random

import pytest

_MAIN_ALGORITHMS = ("distillation", "student_distillation", "dsgd", "fedavg")
_MAIN_CASES = (*_MAIN_ALGORITHMS, *({"algorithm": name} for name in _MAIN_ALGORITHMS))


def shuffle(cases, seed):
    """Return the cases in an order that depends only on `seed`, which may be a text."""
    return random.Random(seed).sample([*cases], len(cases))


def sample(cases, quick, slow=None, always=(), part="exhaustive"):
    """Mark a seeded sample of the cases, which are values or tuples of values, for `pytest.mark.parametrize`.

    `pytest FILE` runs `quick` cases. The first tier also runs `slow` further cases (by default all), those in `always`,
    and those of the main algorithms. The rest belong to the `part` of the second tier.
    """
    missing = [case for case in always if case not in cases]
    assert not missing, f"{missing} are not among the cases"
    order = shuffle(range(len(cases)), 0)
    drawn = order if slow is None else order[: quick + slow]
    parameters = []
    for number, case in enumerate(cases):
        marks = [] if number in order[:quick] else [pytest.mark.slow]
        if number not in drawn and case not in (*always, *_MAIN_CASES):
            marks.append(pytest.mark.second_tier(part))
        values = case if isinstance(case, tuple) else (case,)
        parameters.append(pytest.param(*values, marks=marks))
    return parameters
