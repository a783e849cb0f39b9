"""Fixed samples of the cases of generated checks; `pytest --full` runs all cases."""

import random

import pytest


def shuffle(cases, seed):
    """Return the cases in an order that depends only on `seed`, which may be a text."""
    return random.Random(seed).sample([*cases], len(cases))


def sample(cases, count):
    """Mark all but a seeded sample of the cases as slow, so that `pytest FILE` runs only the sample."""
    quick = random.Random(0).sample(range(len(cases)), count)
    cases = [case if isinstance(case, tuple) else (case,) for case in cases]
    return [pytest.param(*case, marks=() if n in quick else pytest.mark.slow) for n, case in enumerate(cases)]
