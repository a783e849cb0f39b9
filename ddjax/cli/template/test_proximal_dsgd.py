"""Tests of Proximal D-SGD."""

import math

import ddjax
from ddjax.experiments import Settings, build
from ddjax.testing import check_algorithm

from proximal_dsgd import proximal_dsgd


def test_it_passes_the_checks_of_ddjax() -> None:
    check_algorithm(lambda population: proximal_dsgd(population, ddjax.weighted_average()))


# TODO: a case in which the result of your idea is known
def test_without_a_pull_it_is_dsgd() -> None:
    plain = Settings(algorithm="dsgd", devices=4, models="linear", local_steps=3, rounds=10, eval_every=10)
    expected = build(plain).run()[-1].loss
    loss = build(plain, algorithm="proximal_dsgd", pull=0.0).run()[-1].loss
    assert math.isclose(loss, expected, rel_tol=1e-5)
