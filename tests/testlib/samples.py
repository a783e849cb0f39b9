"""Fixed samples of the cases of generated checks."""

import random

import pytest


def shuffle(cases, seed):
    """Return the cases in an order that depends only on `seed`, which may be a text."""
    return random.Random(seed).sample([*cases], len(cases))


def sample(cases, quick, slow=None, always=()):
    """Mark a seeded sample of the cases, which are values or tuples of values, for `pytest.mark.parametrize`.

    `pytest FILE` runs `quick` cases. CI runs `slow` further cases, by default all, and those in `always`. The rest run
    only with `--full`.
    """
    order = shuffle(range(len(cases)), 0)
    in_ci = order if slow is None else order[: quick + slow]
    parameters = []
    for number, case in enumerate(cases):
        marks = [] if number in order[:quick] else [pytest.mark.slow]
        if number not in in_ci and case not in always:
            marks.append(pytest.mark.full)
        values = case if isinstance(case, tuple) else (case,)
        parameters.append(pytest.param(*values, marks=marks))
    return parameters
