"""Optax optimizers as values of `server_optimizer`."""

import functools

import numpy as np
import optax
import pytest

import ddjax
from ddjax.errors import InputError
from ddjax.learning import OPTIMIZERS
from ddjax.learning.optimizers import build_server_optimizer
from ddjax.registry import Entry

train = functools.partial(ddjax.train, algorithm="fedavg", devices=4, models="linear", rounds=2, verbose=False)


@pytest.mark.second_tier("integration")
def test_objects_give_the_numbers_of_names(tmp_path):
    named = train(server_optimizer="sgd", server_learning_rate=3.0).metrics["loss"]
    function = train(server_optimizer=lambda rate: optax.sgd(2 * rate), server_learning_rate=1.5)
    stored = {"output_dir": tmp_path / "run", "checkpoint_every": 100}
    complete = train(server_optimizer=optax.sgd(3.0), **stored)
    for run in (function, complete):
        np.testing.assert_allclose(run.metrics["loss"], named, rtol=1e-6)
    with pytest.raises(InputError, match=r"optimizer server_optax.* has changed"):
        train(server_optimizer=optax.sgd(2.0), resume=True, **stored)


@pytest.mark.parametrize("function", [ddjax.train, ddjax.sweep])
@pytest.mark.parametrize("name", ["server_learning_rate", "server_epsilon"])
def test_a_complete_optimizer_refuses_the_numbers_of_the_server(function, name):
    with pytest.raises(InputError, match=f"own learning rate|{name}"):
        function(algorithm="fedavg", server_optimizer=optax.adam(0.01), **{name: 0.1})


def test_an_epsilon_that_the_user_has_bound_is_kept():
    OPTIMIZERS.add(Entry("mine", functools.partial(optax.adam, eps=1.0)))
    optimizer, gradient = build_server_optimizer("mine", 0.1, 0.9, 1e-3), np.ones(1, np.float32)
    np.testing.assert_allclose(optimizer.update(gradient, optimizer.init(gradient))[0], -0.1 / (1 + 1), rtol=1e-4)
