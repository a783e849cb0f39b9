"""The layers of a method's vectors, and PowerSGD against a loop in NumPy."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from testlib.small import close

import ddjax
from ddjax.extensions.methods.layout import Layout
from ddjax.models import by_name

N, RANK, ETA, BETA, DECAY = 3, 2, 0.05, 0.9, 0.01
RNG = np.random.default_rng(0)
SHAPES = {"bias": (4,), "conv.weight": (4, 2, 3), "kernel": (5, 4)}
LAYOUT = Layout(SHAPES)
SMALL = {"models": "mlp_8", "devices": N, "rounds": 2, "verbose": False}


def test_vectors_become_layers_and_back():
    x = RNG.normal(size=(N, 48)).astype(np.float32)
    np.testing.assert_array_equal(LAYOUT.split(x)["conv.weight"], x[:, 4:28].reshape(N, 4, 2, 3))
    np.testing.assert_array_equal(LAYOUT.split(x[0], matrices=True)["conv.weight"], x[0, 4:28].reshape(4, 6))
    for vectors in x, x[0], x[:1]:
        for matrices in False, True:
            layers = dict(reversed(LAYOUT.split(vectors, matrices).items()))
            np.testing.assert_array_equal(LAYOUT.join(layers), vectors)


def test_mistakes_with_layers_are_named():
    layers = LAYOUT.split(jnp.zeros(48))
    with pytest.raises(ddjax.InputError, match="vectors of 48 parameters"):
        LAYOUT.split(jnp.zeros(47))
    with pytest.raises(ddjax.InputError, match="with the keys"):
        LAYOUT.join([*layers.values()])
    with pytest.raises(ddjax.InputError, match="with the shapes"):
        LAYOUT.join(layers | {"kernel": layers["kernel"].T})


@pytest.mark.second_tier("training")
def test_net_compress_finds_the_layers_that_a_method_can_find_itself():
    @ddjax.method
    def whole(s, net, step_size):
        return {"x": s.x - step_size * net.average(net.compress(net.grad(s.x), "per_layer:sign"))}

    @ddjax.method
    def by_hand(s, net, step_size):
        signs = {name: net.compress(layer, "sign") for name, layer in net.to_layers(net.grad(s.x)).items()}
        return {"x": s.x - step_size * net.from_layers(net.average(signs))}

    first, second = (ddjax.train(**SMALL, algorithm=method) for method in (whole, by_hand))
    close(first.variables(0), second.variables(0))
    for summary in first.summary, second.summary:
        assert summary["bytes_sent_total"] - summary["bytes_sent_server"] == 2 * N * (64 + 1 + 10 + 2 + 16)


def reduce(matrices, right):
    """Algorithm 1 of the paper, with Householder's QR in place of Gram–Schmidt."""
    left, _ = np.linalg.qr(np.mean([matrix @ right for matrix in matrices], 0))
    right = np.mean([matrix.T @ left for matrix in matrices], 0)
    return left @ right.T, right


@pytest.mark.slow
def test_powersgd_equals_the_loop_of_its_paper():
    """The loop continues from the first round, whose random start it cannot repeat."""
    centers = [{name: RNG.normal(size=shape) for name, shape in SHAPES.items()} for _ in range(N)]
    model = (
        lambda key, x: {name: jnp.zeros(shape) for name, shape in SHAPES.items()},
        lambda params, x: jnp.broadcast_to(LAYOUT.join(params), (len(x), 48)),
    )
    clients = [(np.zeros((4, 1), np.float32), np.tile(LAYOUT.join(center), (4, 1))) for center in centers]
    states = []

    class KeepStates(ddjax.Callback):
        def on_evaluation(self, run):
            state = run.snapshot.state
            states.append(jax.tree.map(np.array, (by_name(state.devices[0].params), state.variables)))

    run = ddjax.train(
        algorithm="powersgd", models=model, dataset={"train": clients, "test": clients[0]}, rounds=8, eval_every=1,
        loss=lambda outputs, y: jnp.square(outputs - y).sum(-1) / 2, learning_rate=ETA, weight_decay=DECAY,
        reference_dataset="none", verbose=False, callbacks=[KeepStates()],
    )  # fmt: skip
    params, variables = states[1]
    for name, shape in SHAPES.items():
        x = params[name][0].astype(float)
        errors, velocity, right = (
            np.asarray(LAYOUT.split(variables[key])[name]) for key in ("error", "velocity", "right")
        )
        right = right.reshape(shape[0], -1)[:RANK].T
        for _ in range(7):
            sent = np.stack([x - center[name] for center in centers]) + errors
            if x.ndim == 1:
                mean = sent.mean(0)
            else:
                mean, right = reduce(sent.reshape(N, shape[0], -1), right)
                errors = sent - mean.reshape(shape)
            step = mean.reshape(shape) + DECAY * x
            velocity = BETA * velocity + step
            x = x - ETA * (step + velocity)
        np.testing.assert_allclose(states[-1][0][name][0], x, atol=1e-4)
    assert run.summary["bytes_sent_total"] == 8 * 2 * N * 4 * (4 + RANK * (4 + 6) + RANK * (5 + 4))


def train_toward(target, rank, delay):
    """Fit a matrix, whose gradient is zero until the bias has moved if there is a `delay`; return it and the bytes."""

    def apply(params, x):
        gate = jax.lax.stop_gradient(params["bias"][0] > 0.5) if delay else 1
        return jnp.broadcast_to(jnp.append(gate * params["kernel"], params["bias"]), (len(x), target.size + 1))

    model = lambda key, x: {"bias": jnp.zeros(1), "kernel": jnp.zeros(target.shape)}, apply
    client = np.zeros((4, 1), np.float32), np.tile(np.float32(np.append(target, 1)), (4, 1))
    run = ddjax.train(
        algorithm="powersgd", models=model, dataset={"train": [client] * 2, "test": client}, rounds=200, rank=rank,
        loss=lambda outputs, y: jnp.square(outputs - y).sum(-1) / 2, learning_rate=0.02, reference_dataset="none",
        verbose=False, eval_every=200,
    )  # fmt: skip
    return run.variables(0)["kernel"], run.summary["bytes_sent_server"] // (200 * 2 * 4) - 1


@pytest.mark.second_tier("extensions")
@pytest.mark.slow
@pytest.mark.parametrize(("rank", "delay", "numbers"), [(1, True, 32), (6, False, 6 * 32), (8, False, 16 * 16)])
def test_a_gradient_of_rank_zero_or_one_does_no_harm(rank, delay, numbers):
    target = np.outer(np.arange(16) > 7, RNG.normal(size=16))  # the first rows stay zero, like those of dead inputs
    kernel, sent = train_toward(target, rank, delay)
    np.testing.assert_allclose(kernel, target, atol=2e-3)
    assert sent == numbers
