"""The private loss where logits are adjusted by the class shares that a device holds."""

import jax
import numpy as np
import optax
import pytest
from testlib.commands import call
from testlib.loops import follow, joined, logits, softmax
from testlib.small import CLASSES, DIMENSIONS, RATE, jit, make_learners, rounds, small_problem

import ddjax
from ddjax.errors import InputError
from ddjax.learning import losses
from ddjax.learning.objective import MIN_CLASS_FREQUENCY
from ddjax.learning.tasks import REGRESSION
from ddjax.models import build_model

TAU = 0.7


def test_a_step_is_that_of_the_formula():
    """Gradient descent on all that a device holds, device by device in NumPy: `(softmax(f + τ log π) − e_y) xᵀ / m`."""
    problem = small_problem(partition="dirichlet", dirichlet_alpha=0.3)
    population = make_learners(batch_size=0, logit_adjustment=TAU, optimizer=optax.sgd(RATE))
    _, states = rounds(ddjax.local(population), problem, 3)
    lacking = 0
    for n, count in enumerate(np.asarray(problem.private_counts)):
        rows = np.asarray(problem.private_indices)[n, :count]
        x, y = np.asarray(problem.x)[rows], np.asarray(problem.y)[rows]
        shares = np.bincount(y, minlength=CLASSES) / count
        lacking += (shares == 0).any()
        shift = TAU * np.log(np.maximum(shares, MIN_CLASS_FREQUENCY))
        model = joined(states[0].devices[0].params)[n]
        for state in states[1:]:
            model = follow(model, x, softmax(logits(model, x) + shift) - np.eye(CLASSES)[y])
            np.testing.assert_allclose(joined(state.devices[0].params)[n], model, rtol=2e-5, atol=2e-6)
    assert lacking


@pytest.mark.second_tier("training")
@pytest.mark.parametrize(
    ("classes", "divergence", "least"),
    [(2, None, 0.03), (150, None, 0.002), (2, losses.kl, 0.001), (2, losses.cross_entropy, 0.001)],
)
def test_a_missing_class_is_not_free_in_distillation(classes, divergence, least):
    """With equal logits and a single class on the device, the loss is `log(1 + (K − 1) π_min)`."""
    model = build_model("linear", (1,), classes)
    options = {"logit_adjustment": 1, "distillation_weight": 1, "divergence": divergence}
    learner = ddjax.supervised_learner(model, optax.sgd(RATE), **options)
    params = jax.tree.map(lambda leaf: np.zeros(leaf.shape), jax.eval_shape(learner.init, jax.random.key(0)).params)
    x = np.ones((1, 1))
    batch = x, np.zeros(1, int), None, np.eye(classes)[0]
    loss = jit(learner.objective)(params, batch, x, np.full((1, classes), 1 / classes))
    entropy = np.log(classes) if divergence is losses.cross_entropy else 0
    np.testing.assert_allclose(loss, np.log1p((classes - 1) * least) + entropy, atol=1e-6)


@pytest.mark.second_tier("training")
def test_equal_shares_adjust_nothing():
    """Adding one number to all logits leaves the softmax as it is."""
    model = build_model("linear", (DIMENSIONS,), CLASSES)
    learner = ddjax.supervised_learner(model, optax.sgd(RATE), logit_adjustment=2)
    params = jit(learner.init)(jax.random.key(0)).params
    x, y = np.random.default_rng(1).normal(size=(6, DIMENSIONS)), np.arange(6) % CLASSES
    held = np.full(CLASSES, 1 / CLASSES)
    plain = ddjax.supervised_learner(model, optax.sgd(RATE))
    adjusted, _ = jax.jit(learner.gradient)(None, params, (x, y, None, held))
    ordinary, _ = jax.jit(plain.gradient)(None, params, (x, y, None))
    jax.tree.map(lambda ours, theirs: np.testing.assert_allclose(ours, theirs, atol=1e-6), adjusted, ordinary)
    with pytest.raises(ValueError, match="needs the class frequencies"):
        learner.gradient(None, params, (x, y, None))


def test_numbers_to_predict_have_no_classes(tmp_path, capsys):
    with pytest.raises(InputError, match="only for classification"):
        ddjax.supervised_learner(lambda rngs: None, optax.sgd(RATE), task=REGRESSION, logit_adjustment=1.0)
    flags = [
        "--dataset=synthetic_regression",
        "--models=linear",
        "--logit_adjustment=1",
        f"--output_dir={tmp_path / 'a'}",
    ]
    assert call(*flags) == 2
    assert "--logit_adjustment=1.0 is only for classification" in capsys.readouterr().err
