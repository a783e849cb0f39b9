"""A user's transformer gets token ids as they are, and what takes no token ids refuses them."""

import re
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import ddjax
from ddjax.errors import InputError
from ddjax.models import build_model, parse_models
from ddjax.networks import build_topology
from ddjax.settings.extensions import include_files

EXTENSION = Path(__file__).parent.parent / "extensions" / "tiny_transformer.py"
DEVICES = 8
pytestmark = pytest.mark.usefixtures("extension")


@pytest.fixture
def extension():
    include_files([str(EXTENSION)])


def token_problem():
    dataset = ddjax.load_dataset("token_order:6", devices=DEVICES, train=1000)
    return ddjax.make_problem(dataset, build_topology("ring", DEVICES).network, partition="iid", reference_size=200)


def population(models, problem):
    def learner(name):
        model = build_model(name, problem.x.shape[1:], 2)
        return ddjax.supervised_learner(model, optax.adam(3e-3), distillation_weight=1.0)

    groups = [ddjax.Group(learner(name), size) for name, size in parse_models(models, DEVICES)]
    return ddjax.Population(tuple(groups), batch_size=16, local_steps=2)


def test_a_bag_of_tokens_does_not_tell_the_labels():
    problem = token_problem()
    bags = np.asarray(jax.nn.one_hot(problem.x, 12).sum(1))
    labels = 2 * np.asarray(problem.y)[:, None] - 1
    assert np.abs((bags * labels).mean(0)).max() < 0.15
    assert (bags[:, :2] == 1).all()


@pytest.mark.parametrize("name", ["linear", "mlp", "cnn", "resnet14"])
def test_models_of_numbers_refuse_token_ids(name):
    with pytest.raises(
        InputError,
        match=r"needs numeric inputs, but these inputs are token ids \(int32 \[6, 6\]\); models that take token ids: "
        "embedding_bag, transformer, tiny_transformer, one_hot_linear, one_hot_mlp",
    ):
        jax.eval_shape(lambda: build_model(name, (6, 6), 2)(nnx.Rngs(0))(jnp.zeros((1, 6, 6), jnp.int32)))


@pytest.mark.second_tier("training")
def test_a_model_of_tokens_refuses_numbers():
    model = build_model("tiny_transformer", (6,), 2)(nnx.Rngs(0))
    with pytest.raises(InputError, match=re.escape("inputs are float32 [examples, 6]")):
        model(jnp.zeros((1, 6)))


def test_the_refusal_comes_before_anything_runs():
    problem = token_problem()
    algorithm = ddjax.distillation(population("linear", problem), ddjax.weighted_average(), reference_batch_size=32)
    with pytest.raises(InputError, match="needs numeric inputs"):
        ddjax.Simulation(algorithm, problem)


@pytest.mark.usefixtures("float64")
def test_a_transformer_in_float64():
    problem = token_problem()
    assert problem.x.dtype == np.int32
    learner = population("tiny_transformer", problem).groups[0].learner
    device = jax.eval_shape(learner.init, jax.random.key(0))
    assert {leaf.dtype for leaf in jax.tree.leaves(device.params)} == {np.dtype(float)}
    assert jax.eval_shape(learner.predict, device, problem.reference).dtype == float
