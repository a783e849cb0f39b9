"""Training as papers describe it: weight decay, steps of the learning rate, random crops and flips."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from testlib.commands import FAST, call, one_line
from testlib.small import make_learners, small_problem

import ddjax
from ddjax import InputError
from ddjax.learning import AUGMENTATIONS, with_augmentation
from ddjax.learning.optimizers import build_optimizer, default_weight_decay
from ddjax.registry import Entry
from ddjax.schedules import build_schedule

(GROUP,) = make_learners().groups


def test_momentum_with_weight_decay_equals_the_loop_of_pytorch():
    """The formula of `torch.optim.SGD`, with `MultiStepLR(milestones=[2, 3], gamma=0.1)`."""
    optimizer = build_optimizer("momentum", build_schedule("steps:0.1:2+3").step_sizes(0.5, 5), 0.01)
    params = theta = np.array([1.0, -2.0], np.float32)
    state, buffer = optimizer.init(params), np.zeros(2)
    for rate in (0.5, 0.5, 0.05, 0.005, 0.005):
        gradient = np.cos(theta)
        buffer = 0.9 * buffer + gradient + 0.01 * theta
        theta = theta - rate * buffer
        updates, state = optimizer.update(jnp.cos(params), state, params)
        params = optax.apply_updates(params, updates)
        np.testing.assert_allclose(params, theta, rtol=1e-5)


def test_adamw_shrinks_parameters_beside_the_step():
    """Without a gradient, `torch.optim.AdamW` multiplies them by `1 − η λ`."""
    optimizer = build_optimizer("adamw", lambda count: 0.1, 0.3)
    updates, _ = optimizer.update(jnp.zeros(1), optimizer.init(jnp.ones(1)), jnp.ones(1))
    np.testing.assert_allclose(updates, -0.1 * 0.3, rtol=1e-6)
    assert default_weight_decay("adamw") == 1e-4
    assert default_weight_decay("momentum") == 0
    with pytest.raises(InputError, match="weight_decay does not work with adafactor"):
        build_optimizer("adafactor", lambda count: 0.1, 0.3)


@pytest.mark.second_tier("training")
@pytest.mark.parametrize("shape", [(3, 4), (3, 4, 2)])
def test_images_are_cropped_from_a_black_margin_and_flipped(shape):
    """Each is one of the 3 · 3 · 2 images that a plain loop finds, and all of these occur."""
    image = np.random.default_rng(0).normal(size=shape).astype(np.float32)
    wide = np.full((5, 6, *shape[2:]), -7, np.float32)
    wide[1:-1, 1:-1] = image
    possible = {
        np.ascontiguousarray(part[:, ::step]).tobytes()
        for top in range(3)
        for left in range(3)
        for part in [wide[top : top + 3, left : left + 4]]
        for step in (1, -1)
    }
    seen = GROUP.learner._replace(gradient=lambda key, params, batch, *public: batch)
    x, y = jax.jit(with_augmentation(seen, "crop:1+flip", -7.0).gradient)(
        jax.random.key(0), (), (np.stack([image] * 400), jnp.arange(400))
    )
    assert {np.asarray(part).tobytes() for part in x} == possible
    np.testing.assert_array_equal(y, np.arange(400))


@pytest.mark.second_tier("training")
@pytest.mark.parametrize("algorithm", ["distillation", "async_distillation", "dual_distillation", "feddf"])
def test_reference_images_are_augmented_like_private_ones(algorithm):
    """If every training image is mirrored, the run equals a run without augmentation on mirrored images."""
    AUGMENTATIONS.add(Entry("mirror", lambda: lambda key, image, black: image[:, ::-1]))
    rng = np.random.default_rng(0)
    x = rng.integers(0, 256, (120, 4, 4), dtype=np.uint8)
    y = x[:, :, 0].sum(1).argsort().argsort() // 40
    settings = {"algorithm": algorithm, "models": "linear", "devices": 3, "partition": "iid", "rounds": 5}
    settings |= {"reference_size": 30, "reference_batch_size": 8, "host_devices": 1, "verbose": False}
    if algorithm.startswith(("distillation", "async")):
        settings["distillation_weight"] = 3.0
    augmented = ddjax.train(dataset={"train": (x, y), "test": (x, y)}, augment="mirror", **settings).summary
    mirrored = ddjax.train(dataset={"train": (x[:, :, ::-1], y), "test": (x, y)}, **settings).summary
    for column in ("loss", "accuracy_mean"):
        assert augmented[column] == pytest.approx(mirrored[column], rel=1e-4)


def test_what_cannot_be_augmented_is_refused():
    (private,) = make_learners(protected=True).groups
    with pytest.raises(InputError, match="epsilon does not cover examples that change"):
        with_augmentation(private.learner, "flip")
    problem, learner = small_problem(), with_augmentation(GROUP.learner, "flip")
    params = learner.init(jax.random.key(0)).params
    with pytest.raises(InputError, match=r"augment is for images, but the inputs have the shape \[5\]"):
        learner.gradient(jax.random.key(0), params, (problem.x[:2], problem.y[:2], None))


@pytest.mark.second_tier("training")
def test_the_command_trains_as_papers_do(tmp_path, capsys):
    """And says so."""
    flags = [*FAST, "--host_devices=1", "--optimizer=momentum", "--weight_decay=5e-4", "--augment=crop:1+flip"]
    flags += ["--learning_rate=0.1", "--learning_rate_schedule=steps:0.1:3+5"]
    assert call(*flags, "--algorithm=dsgd", f"--output_dir={tmp_path / 'run'}") == 0
    line = next(line for line in capsys.readouterr().out.splitlines() if line.startswith("  training"))
    assert "momentum, learning rate 0.1 (steps:0.1:3+5), weight decay 0.0005, augmentation crop" in line
    refusals = {
        "--algorithm=corlsr": "--weight_decay is not used by corlsr",
        "--algorithm=def_kt": "def_kt has its own loss, which cannot use augment",
        "--learning_rate_schedule=steps:0.1:5+3": "ROUNDS must be increasing numbers of rounds, as in 800+1200",
    }
    for flag, message in refusals.items():
        assert call(*flags, flag, f"--output_dir={tmp_path / 'refused'}") == 2
        assert message in one_line(capsys)


def test_images_with_channels_first_are_augmented_like_those_with_channels_last():
    augment = with_augmentation(GROUP.learner, "crop:2+flip").augment
    key = jax.random.key(0)
    images = jax.random.normal(key, (16, 8, 6, 3))
    np.testing.assert_array_equal(augment(key, jnp.moveaxis(images, 3, 1)), jnp.moveaxis(augment(key, images), 3, 1))
