"""Warnings point at the line from which the user has called ddjax."""

import inspect
import warnings
from pathlib import Path

import pytest

import ddjax
from ddjax.algorithms import Variant, Weights, build_fedavg
from ddjax.algorithms.fedavg import FEDERATED
from ddjax.errors import warn_user

pytestmark = pytest.mark.usefixtures("reused_programs")

WEAK = {"rounds": 2, "devices": 4, "models": "linear", "dataset": "synthetic_classification", "verbose": False}
WEAK |= {"algorithm": "fedprox", "local_steps": 1}


def current_line():
    return inspect.currentframe().f_back.f_lineno


def locate(caught, words):
    return [(warning.filename, warning.lineno) for warning in caught if words in str(warning.message)]


def test_the_default_filter_shows_a_warning_for_each_line_that_trains():
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("default")
        line = current_line()
        ddjax.train(**WEAK)
        ddjax.train(**WEAK)
    assert locate(caught, "weak setting") == [(__file__, line + 1), (__file__, line + 2)]


def test_the_default_filter_shows_a_warning_once_for_one_line():
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("default")
        for _ in range(2):
            warn_user("again")
    assert len(caught) == 1


@pytest.mark.second_tier("integration")
def test_a_sweep_and_its_worker_threads_warn_at_the_line_of_the_sweep():
    def aggregate(uploads):
        warn_user("from a hook")
        return Weights(uploads.weights)

    counting = FEDERATED("counting", lambda models: build_fedavg(models, "counting", Variant(aggregate=aggregate)))
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        line = current_line()
        ddjax.sweep(**WEAK | {"algorithm": ["fedprox", counting]})
    for words in ("weak setting", "from a hook"):
        assert {*locate(caught, words)} == {(__file__, line + 1)}


def test_no_other_warning_chooses_its_own_line():
    """Users call `build` directly, so a fixed `stacklevel` is right for it."""
    package = Path(ddjax.__file__).parent
    files = package.rglob("*.py")
    direct = {
        path.name for path in files if "warnings.warn" in path.read_text("utf-8").replace("warnings.warn_explicit", "")
    }
    assert direct <= {"experiment.py"}
