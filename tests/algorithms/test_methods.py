"""`ddjax.method` and the baselines that are written with it, against loops in NumPy and counts by hand."""

import itertools
from functools import partial

import jax
import jax.numpy as jnp
import numpy as np
import pandas as pd
import pytest
from flax import nnx
from testlib.records import plain_record

import ddjax
from ddjax.experiments import add_setting
from ddjax.mixing.compression import COMPRESSORS, declare_unbiased, top_k
from ddjax.sweeps.plan import SweepSettings, plan_runs

N, P, ETA, ROUNDS = 4, 5, 0.1, 20
RNG = np.random.default_rng(0)
CENTERS, CURVATURES = RNG.normal(size=(N, P)), RNG.uniform(0.25, 1, (N, P))
W = (np.eye(N) + np.roll(np.eye(N), 1, 0) + np.roll(np.eye(N), -1, 0)) / 3
LOSS = ddjax.DeviceLoss(
    lambda x, d: d[0] @ (x - d[1]) ** 2 / 2, [*zip(CURVATURES, CENTERS, strict=True)], np.zeros(P), True
)
study = partial(ddjax.convergence, verbose=False, learning_rate=ETA, rounds=ROUNDS, points=999)
SMALL = {"models": "linear", "devices": N, "rounds": 2, "verbose": False}


def grad(x):
    return CURVATURES * (x - CENTERS)


def top(x):
    return x * (abs(x) >= np.sort(abs(x))[:, [-2]])


def prox(x):
    return np.sign(x) * np.maximum(abs(x) - ETA * 0.05, 0)


# Each loop has the form of its paper, and yields the devices' models after each round.


def extra(x, coins):
    last, half = x, W @ x - ETA * grad(x)
    while True:
        yield (x := prox(half))
        half, last = W @ x + half - (last + W @ last) / 2 - ETA * (grad(x) - grad(last)), x


def scaffnew(x, coins):
    h = 0 * x
    for coin in coins:
        local = x - ETA * (grad(x) - h)
        yield (x := 0 * x + (local - ETA / 0.3 * h).mean(0) if coin else local)
        h = h + 0.3 / ETA * (x - local)


def ef21(x, coins):
    g = grad(x)
    while True:
        yield (x := prox(x - ETA * g.mean(0)))
        g = g + top(grad(x) - g)


def diana(x, coins):
    h = 0 * x
    while True:
        estimate = h + top(grad(x) - h)
        h = 0.75 * h + 0.25 * estimate
        yield (x := prox(x - ETA * estimate.mean(0)))


def marina(x, coins):
    g = grad(x).mean(0)
    for coin in coins:
        last = x
        yield (x := x - ETA * g)
        g = (grad(x) if coin else g + top(grad(x) - grad(last))).mean(0)


def beer(x, coins):
    v, h, g = grad(x), 0 * x, 0 * x
    while True:
        last = x
        yield (x := x + 0.2 * (W @ h - h) - ETA * v)
        v = v + 0.2 * (W @ g - g) + grad(x) - grad(last)
        h, g = h + top(x - h), g + top(v - g)


def lead(x, coins):
    d = h = 0 * x
    while True:
        decoded = h + top(x - ETA * grad(x) - ETA * d - h)
        h, d = (h + decoded) / 2, d + (decoded - W @ decoded) / (2 * ETA)
        yield (x := x - ETA * grad(x) - ETA * d)


# Top-2 stands in for an unbiased compressor, so that a loop can repeat it.
TOP, L1 = {"compressor": declare_unbiased(top_k(2), lambda size: 3)}, {"l1_penalty": 0.05}


@pytest.mark.parametrize(
    ("loop", "settings", "dense", "sparse"),  # the messages of one device, given the number of heads
    [
        (extra, L1, lambda heads: 2 * ROUNDS, lambda heads: 0),
        (scaffnew, {"coin_probability": 0.3}, lambda heads: heads, lambda heads: 0),
        (ef21, TOP | L1, lambda heads: 1, lambda heads: ROUNDS),
        (diana, TOP | L1, lambda heads: 0, lambda heads: ROUNDS),
        (marina, TOP, lambda heads: 1 + heads, lambda heads: ROUNDS - heads),
        (beer, TOP | {"choco_step_size": 0.2}, lambda heads: 0, lambda heads: 4 * ROUNDS),
        (lead, TOP | {"choco_step_size": 1.0}, lambda heads: 0, lambda heads: 2 * ROUNDS),
    ],
)
def test_a_baseline_equals_its_loop_and_its_bits_are_counted(loop, settings, dense, sparse):
    curves = study(loss=LOSS, algorithm=loop.__name__, **settings).curves
    coins = np.diff(curves.bits_up.clip(N * 64 * P)) == N * 64 * P if loop is marina else np.diff(curves.bits_down) > 0
    x = np.array([*itertools.islice(loop(np.zeros((N, P)), coins), ROUNDS)])
    mean = x.mean(1, keepdims=True)
    values = (CURVATURES * (mean - CENTERS) ** 2 / 2 + settings.get("l1_penalty", 0) * abs(mean)).sum(2).mean(1)
    np.testing.assert_allclose(curves.objective[1:], values, rtol=1e-12)
    np.testing.assert_allclose(curves.consensus_error[1:], x.var(1).sum(1), atol=1e-12)
    assert curves.bits_up.iloc[-1] == N * (64 * P * dense(coins.sum()) + 2 * 72 * sparse(coins.sum()))
    assert curves.gradient_evaluations.iloc[-1] == N * (ROUNDS + (loop in (ef21, marina, beer)))
    assert loop not in (scaffnew, marina) or 0 < coins.sum() < ROUNDS


def test_l_svrg_equals_its_loop_because_both_points_share_a_minibatch():
    """With inputs of ±1, all examples have the Hessian 2, so the estimate is exact only on a shared minibatch."""
    x, y = RNG.choice([-1.0, 1.0], (40, 1)), RNG.normal(size=40)
    settings = {"dataset": (x, y), "models": "least_squares", "devices": N, "batch_size": 2, "coin_probability": 0.3}
    curves = study(algorithm="l_svrg", **settings).curves
    np.testing.assert_allclose(
        curves.distance_to_optimum, abs(y @ x / 40) * (1 - 2 * ETA) ** curves["round"].to_numpy()
    )
    full = curves.gradient_evaluations.iloc[-1] - 2 * N * ROUNDS
    assert N < full < N * ROUNDS
    assert curves.examples.iloc[-1] == 10 * full + 2 * 2 * N * ROUNDS


@pytest.mark.parametrize("spec", ["unbiased_random_k:2", "unbiased_qsgd:1", "bits:1"])
def test_a_compressor_is_unbiased_within_its_variance(spec):
    compressor, x = COMPRESSORS.parse(spec).build(), jnp.asarray(CENTERS[0])
    errors = jax.vmap(compressor.compress, (0, None))(jax.random.split(jax.random.key(0), 20_000), x) - x
    assert abs(errors.mean(0)).max() < 0.02
    assert (errors**2).sum(1).mean() <= 1.02 * compressor.variance(P) * (x @ x)


def make_local_descent():
    @ddjax.method
    def local_descent(s, net, eta, relaxation=0.5, inner=3):
        x = net.repeat(inner, lambda x: x - eta * net.grad(x), s.x)
        return {"x": s.x + relaxation * (net.average(x) - s.x)}

    return local_descent


@pytest.mark.second_tier("training")
def test_parameters_are_listed_computed_and_tuned(tmp_path):
    """On ½ ‖θ − θ*‖², a round multiplies the distance by 1 − relaxation (1 − (1 − η)³)."""
    settings = {"algorithm": make_local_descent(), "dataset": "quadratic:1:2:1:1", "devices": N, "target_error": 1e-9}
    settings |= {
        "learning_rate": lambda L: 0.5 / L,
        "relaxation": [0, 1, "min(1, mu/N)", "0.1:10"],
        "output_dir": tmp_path,
    }
    result = study(**settings)
    first = result.curves.query("round == 1")
    tuned = result.runs.relaxation_value[3]
    np.testing.assert_allclose(first.distance_to_optimum, abs(1 - 7 / 8 * np.array([0, 1, 1 / N, tuned])))
    assert tuned == pytest.approx(8 / 7, rel=0.1)
    assert {*first.gradient_evaluations} == {3 * N}
    assert {*first.communications} == {1}
    pd.testing.assert_frame_equal(study(**settings).runs, result.runs)
    with pytest.raises(ddjax.InputError, match="holds another"):
        study(**settings | {"learning_rate": lambda mu: 0.4 / mu})


def precondition(s, net, step_size):
    return {"x": s.x - step_size * net.average(net.grad(s.x) / np.arange(1, 13))}


def plan_names(entry):
    """Return the names of the runs of a method that uses no graph and no compressor, beside `dsgd`."""
    lists = {"algorithm": [entry.name, "dsgd"], "topology": "ring,complete", "compressor": "sign", "devices": str(N)}
    return [run.name for run in plan_runs(lists, {}, SweepSettings()) if run.settings.algorithm == entry.name]


def test_a_method_for_one_size_of_model_takes_only_its_own_settings():
    assert plan_names(ddjax.method(precondition, dimension=12)) == ["precondition-536ecd4bb8"]
    with pytest.raises(ddjax.InputError, match="a positive integer"):
        ddjax.method(precondition, dimension=(3, 4))


def test_a_method_keeps_its_default_and_the_bounds_if_an_added_setting_changes():
    add_setting("damping_factor", 0.5, "Factor of the step size.", minimum=0)

    @ddjax.method
    def own_default(s, net, step_size, damping_factor=0.5):
        return {"x": s.x - damping_factor * step_size * net.average(net.grad(s.x))}

    add_setting("damping_factor", 2.0, "Factor of the step size.", minimum=0)
    assert plain_record(algorithm="own_default").damping_factor == 0.5
    with pytest.raises(ddjax.InputError, match="damping_factor must be"):
        ddjax.train(algorithm=own_default, damping_factor=-1.0, **SMALL)


class NormalizedCNN(nnx.Module):
    def __init__(self, rngs):
        self.conv, self.norm = nnx.Conv(1, 4, (3, 3), strides=2, rngs=rngs), nnx.BatchNorm(4, momentum=0.8, rngs=rngs)
        self.head = nnx.Linear(64, 10, rngs=rngs)

    def __call__(self, x):
        return self.head(nnx.relu(self.norm(self.conv(x[..., None]))).reshape(len(x), -1))


@pytest.mark.second_tier("training")
@pytest.mark.accelerator
def test_a_method_trains_a_cnn_as_the_core_does_and_resumes(tmp_path):
    @ddjax.method(state="m")
    def heavy_ball(s, net, step_size, inertia=0.9):
        m = inertia * s.m + net.grad(s.x)
        return {"x": net.mix(net.compress(s.x - step_size * m)), "m": m}

    train = partial(
        ddjax.train, **SMALL | {"models": NormalizedCNN, "eval_every": 20, "rounds": 40, "partition": "iid"}
    )
    train(algorithm=heavy_ball, compressor="float16", rounds=20, checkpoint_every=20, output_dir=tmp_path)
    resumed = train(algorithm=heavy_ball, compressor="float16", output_dir=tmp_path, resume=True)
    core = train(algorithm="dsgd", optimizer="momentum")
    assert resumed.summary["loss"] == pytest.approx(core.summary["loss"], rel=0.01)
    assert resumed.summary["accuracy_mean"] == pytest.approx(core.summary["accuracy_mean"], abs=0.02)
    assert resumed.summary["bytes_sent_total"] == 40 * 2 * N * 2 * (40 + 8 + 650)


@pytest.mark.second_tier("training")
def test_methods_keep_their_own_defaults_in_a_sweep():
    @ddjax.method
    def damped(s, net, step_size, relaxation=0.25):
        return {"x": s.x - relaxation * step_size * net.average(net.grad(s.x))}

    results = ddjax.sweep(algorithm=[damped, make_local_descent()], inner=1, learning_rate=[0.1, 0.2], **SMALL)
    last = results.query("round == 2").set_index(["relaxation", "learning_rate"])["loss"]
    assert last[0.25, 0.2] == pytest.approx(last[0.5, 0.1]) != last[0.5, 0.2]


@pytest.mark.parametrize(
    ("function", "settings", "message"),
    [
        (lambda s, net: {"x": net.average(s.x + net.compress(s.x))}, {}, "never sent"),
        (lambda s, net: {"x": jax.lax.cond(s.round > 0, net.average, abs, s.x)}, {}, "use net.cond"),
        (lambda s, net: {} if net.coin(0.5) else {"x": s.x}, {}, "write net.cond"),
        (lambda s, net: {"x": net.coin(1.5) * s.x}, {}, "probability of net.coin"),
        (lambda s, net: {"y": s.x}, {}, "variables that `state` declares"),
        (lambda s, net: {"x": net.upload(s.x)[:2]}, {}, "must keep the shape"),
        (lambda s, net: {"x": net.average(s.x, mask=jnp.ones(N))}, {}, "must be a Boolean array"),
        (lambda s, net: {"x": net.grad(s.x, examples=jnp.zeros(N))}, {}, "examples must be integers"),
        (lambda s, net: {"x": net.cond(s.x[:, 0] > 0, lambda: s.x, lambda: -s.x)}, {}, "use a mask"),
        (lambda s, net: {"x": net.cond(net.coin(0.5), lambda: s.x, lambda: s.x[0])}, {}, "same shapes"),
        (lambda s, net: {"x": net.mix(net.compress(s.x, "sign"))}, {"compressor": "sign"}, "not used by"),
        (lambda s, net: {"x": net.grad(s.x[0])}, {}, "a point for each device"),
        (lambda s, net: s.x, {}, r"return dict\(x=…\)"),
        (lambda s, net: setattr(s, "x", 2 * s.x) or {}, {}, "has no effect"),
        (lambda s, net: {"x": s.x + np.random.default_rng().normal()}, {}, "second call"),
        (lambda s, net, eta, unset: {}, {}, "has no default"),
        (lambda s, net, eta, window=0.1: {}, {}, "rename your parameter"),
        (lambda s, net: {}, {"compressor": "sign"}, "not used by"),
        (lambda s, net: {}, {"participation": 0.5}, "not used by"),
        (lambda s, net: {}, {"epsilon": 1.0}, "privacy accountant"),
        (lambda s, net: {"x": net.omega * net.mix(net.compress(s.x))}, {"compressor": "sign"}, "unbiased compressor"),
    ],
)
def test_a_mistake_is_refused(function, settings, message):
    function.__name__ = "mistaken"
    with pytest.raises(ddjax.InputError, match=message):
        ddjax.train(algorithm=ddjax.method(function), **SMALL, **settings)
