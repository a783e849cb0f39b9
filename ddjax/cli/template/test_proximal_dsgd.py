"""Tests of Proximal D-SGD."""

import math
from typing import Any

import ddjax

from proximal_dsgd import proximal_dsgd


def summarize(**settings: Any) -> dict[str, Any]:
    return ddjax.train(devices=4, models="linear", local_steps=3, rounds=10, verbose=False, **settings).summary


def test_each_device_sends_its_model_to_two_neighbours() -> None:
    summary = summarize(algorithm=proximal_dsgd)
    assert summary["bytes_sent_per_device"] == 10 * 2 * 4 * summary["parameters_per_device"]


# TODO: a case in which the result of your idea is known
def test_without_a_pull_it_is_dsgd() -> None:
    loss = summarize(algorithm=proximal_dsgd, pull=0.0)["loss"]
    assert math.isclose(loss, summarize(algorithm="dsgd")["loss"], rel_tol=1e-5)
