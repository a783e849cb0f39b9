"""Robust mixers, and devices that lie to them, against plain loops over devices in NumPy."""

import jax
import jax.numpy as jnp
import numpy as np
import pandas as pd
import pytest
from scipy.optimize import minimize
from testlib.commands import FAST, call, summary
from testlib.small import compressor, jit, matrix_of, one_round

import ddjax
from ddjax.errors import InputError
from ddjax.experiments import Settings, build
from ddjax.mixing import ATTACKS, MIXERS
from ddjax.mixing.byzantine import adapt_to_soft_decisions, apply_attack, with_byzantine
from ddjax.mixing.server import make_server_receiver
from ddjax.mixing.trimmed_mean import coordinate_trimmed_mean
from ddjax.networks import build_topology
from ddjax.reports.figures.network_figure import graph_figure, read_run

DEVICES = 7


def trimmed(values, weights, k):
    ranked = np.sort(values, 0)
    cut = min(k, (len(ranked) - 1) // 2)
    return ranked[cut : len(ranked) - cut].mean(0)


def geometric(values, weights):
    """The point with the least sum of distances, found by a general method."""
    return minimize(lambda point: distances(values, point), np.median(values, 0), tol=1e-12).x


def distances(values, point):
    return np.linalg.norm(values - point, axis=1).sum()


def clipped(values, weights, k):
    """The radius is the distance of the farthest neighbour but `k`, as in the authors' code."""
    lengths = [np.linalg.norm(value - values[0]) for value in values[1:]]
    radius = sorted(lengths)[-1 - k]
    pulls = [
        weight * (value - values[0]) * min(1, radius / length)
        for weight, value, length in zip(weights[1:], values[1:], lengths, strict=True)
    ]
    return values[0] + sum(pulls)


RULES = {
    "median": lambda values, weights: np.median(values, 0),
    "trimmed_mean:2": lambda values, weights: trimmed(values, weights, 2),
    "geometric_median": geometric,
    "clipped_gossip": lambda values, weights: clipped(values, weights, 1),
}


def heard(w):
    """Return for each device those whose values it has, itself first."""
    return [[n, *(m for m in range(len(w)) if m != n and w[n, m])] for n in range(len(w))]


def loop(rule, x, w):
    return np.array([rule(x[row], w[n, row]) for n, row in enumerate(heard(w))])


@pytest.mark.parametrize("spec", RULES)
@pytest.mark.parametrize("topology", ["ring", "complete"])
def test_a_robust_mixer_is_the_loop_with_and_without_liars(topology, spec):
    """Without byzantine, it stays within a standard deviation of the average; with them, among the honest values."""
    network = build_topology(topology, DEVICES, product="gather" if topology == "ring" else "dense").network
    mixer, w = MIXERS.parse(spec).build(), matrix_of(network)
    mix = jax.jit(lambda x: mixer.mix(None, {"a": x[:, :2], "b": x[:, 2:]}, ddjax.MixerState(), one_round(network))[0])
    honest = np.random.default_rng(0).normal(size=(DEVICES, 5))
    for lie in (None, 1e3):
        x = honest.copy()
        if lie:
            x[3] = lie
        mixed = np.concatenate([*mix(x.astype(np.float32)).values()], 1)
        expected = loop(RULES[spec], x, w)
        if spec == "geometric_median":  # eight steps do not reach the point, but its sum of distances
            pairs = (zip(heard(w), points, strict=True) for points in (mixed, expected))
            sums = [[distances(x[row], point) for row, point in pair] for pair in pairs]
            np.testing.assert_allclose(*sums, rtol=1e-3)
        else:
            np.testing.assert_allclose(mixed, expected, rtol=1e-4, atol=1e-4)
        if lie is None:
            spread = loop(lambda values, _: np.sqrt(values.var(0).sum()), x, w)
            assert (np.linalg.norm(mixed - w @ x, axis=1) <= spread + 1e-5).all()
        else:
            assert np.abs(np.delete(mixed, 3, 0)).max() < 5


def told(kind, x):
    """What the honest devices hear from two byzantine, by the description of each kind."""
    honest = np.delete(x, [1, 4], 0)
    mean, z = honest.mean(0), 0.25335  # with 2 of 5 honest devices, they are 4 of 7; Φ(0.25335) = 3/5
    return {"flip": -mean, "constant": np.ones_like(mean), "collude": mean - z * honest.std(0), "drift": mean}[kind]


@pytest.mark.parametrize("kind", ["flip", "constant", "collude", "drift"])
def test_liars_change_only_what_they_send(kind):
    x = np.random.default_rng(1).normal(size=(DEVICES, 4)).astype(np.float32)
    byzantine = jnp.isin(jnp.arange(DEVICES), jnp.array([1, 4]))
    network = build_topology("ring", DEVICES).network
    sent = x.copy()
    sent[[1, 4]] = told(kind, x)
    for inner, expected in ((ddjax.weighted_average(), matrix_of(network) @ sent), (ddjax.server(), sent.mean(0))):
        mixer = with_byzantine(inner, ATTACKS[kind].build(2 / 7), byzantine)
        mixed, state, messages = jit(mixer.mix)(jax.random.key(0), x, mixer.init(x, 1), one_round(network))
        expected = np.broadcast_to(expected, x.shape).copy()
        expected[[1, 4]] = x[[1, 4]]
        np.testing.assert_allclose(mixed, expected, rtol=1e-4, atol=1e-5)
        jax.tree.map(np.testing.assert_array_equal, messages, jit(inner.mix)(None, x, state, one_round(network))[2])
    some = np.array([1, 2, 3, 5])  # as in an exchange among devices of one architecture, of which only device 1 lies
    mix = jit(mixer.among(some).mix)
    mixed = np.asarray(mix(jax.random.key(0), x[some], mixer.init(x[some], 1), one_round(np.eye(4)))[0])
    np.testing.assert_array_equal(mixed[0], x[1])
    np.testing.assert_allclose(mixed[1], mixed[3])


@pytest.mark.parametrize("count", [5, 71])
def test_the_median_treats_nan_as_the_largest_value(count):
    values = jnp.arange(float(count))[:, None].at[1].set(jnp.nan)
    assert coordinate_trimmed_mean(values, jnp.ones(count), trimmed=count) == count // 2 + 1


def test_compression_also_applies_among_the_devices_of_one_architecture():
    x = np.random.default_rng(1).normal(size=(4, 5)).astype(np.float32)
    honest = with_byzantine(ddjax.weighted_average(), ATTACKS["flip"].build(2 / 7), jnp.zeros(DEVICES, bool))
    mixer = ddjax.encoded(honest, compressor("top_k:1")).among(np.array([1, 2, 3, 5]))
    mixed = mixer.mix(jax.random.key(0), x, mixer.init(x, 1), one_round(np.full((4, 4), 0.25)))[0]
    sent = np.where(np.abs(x) == np.abs(x).max(1, keepdims=True), x, 0)
    np.testing.assert_allclose(mixed, sent.mean(0) + x - sent, atol=1e-6)


@pytest.mark.parametrize("spec", ["average", "median"])
def test_liars_tell_each_neighbour_something_else(spec):
    """The result equals a loop over links, with the dissensus attack as He, Karimireddy and Jaggi define it."""
    x = np.random.default_rng(3).normal(size=(DEVICES, 4)).astype(np.float32)
    network, byzantine = build_topology("complete", DEVICES, product="gather").network, np.arange(DEVICES) < 2
    w, rule = matrix_of(network), RULES.get(spec, lambda values, weights: weights @ values)
    expected = x.copy()
    for n in range(2, DEVICES):
        sent = x.copy()
        sent[byzantine] = x[n] - 1.5 * (w[n, 2:] @ (x[2:] - x[n])) / w[n, :2].sum()
        expected[n] = loop(rule, sent, w)[n]
    mixer = with_byzantine(MIXERS.parse(spec).build(), ATTACKS["dissensus"].build(2 / 7), jnp.asarray(byzantine))
    mixed, _, messages = jit(mixer.mix)(jax.random.key(0), x, mixer.init(x, 1), one_round(network))
    np.testing.assert_allclose(mixed, expected, rtol=1e-4, atol=1e-5)
    assert messages.peer["value"].sum() == DEVICES * (DEVICES - 1)


@pytest.mark.second_tier("training")
@pytest.mark.slow
def test_colluding_liars_stay_as_near_to_the_mean_as_in_the_paper():
    """Baruch et al.: `s = ⌊n/2 + 1⌋ − m` and `Φ(z) = (n − m − s) / (n − m)`, with `z` from a table of `Φ`."""
    x = np.random.default_rng(0).normal(size=(50, 3)).astype(np.float32)
    table = {
        (20, 4): 0.1573,  # s = 7, Φ(z) = 9/16
        (20, 8): 0.6745,  # s = 3, Φ(z) = 9/12
        (50, 24): 1.4261,  # s = 2, Φ(z) = 24/26
        (2, 1): 0,  # a majority needs the only honest device
    }
    for (n, m), z in table.items():
        sent = apply_attack(ATTACKS["collude"].build(m / n), jnp.arange(n) < m, jax.random.key(0), x[:n], 0)
        expected = x[m:n].mean(0) - z * x[m:n].std(0)
        np.testing.assert_allclose(sent, [*[expected] * m, *x[m:n]], atol=2e-4)


@pytest.mark.parametrize("spec", ["median", "trimmed_mean:1"])
def test_a_server_combines_what_arrives_by_the_rule(spec):
    x, senders = np.random.default_rng(2).normal(size=(5, 4)).astype(np.float32), np.array([6, 0, 3, 1, 2])
    reached, byzantine = np.arange(DEVICES) != 6, np.arange(DEVICES) == 3
    choice = MIXERS.parse(spec)
    heard = make_server_receiver(
        ATTACKS["flip"].build(0.2), jnp.asarray(byzantine), choice.entry.rule(*choice.arguments)
    )
    tree = jax.jit(heard)(jax.random.key(0), 0, {"a": x[:, :1], "b": x[:, 1:]}, reached, senders)
    values = np.concatenate([*tree.values()], 1)
    sent = x.copy()
    sent[2] = -np.delete(x, 2, 0).mean(0)
    expected = RULES.get(spec, lambda values, _: trimmed(values, None, 1))(sent[1:], None)
    np.testing.assert_allclose(values, np.tile(expected, (5, 1)), rtol=1e-5, atol=1e-6)


@pytest.mark.parametrize("kind", sorted({*ATTACKS} - {"dissensus", "label_flip", "backdoor"}))  # no common message
def test_lies_about_soft_decisions_are_points_of_the_simplex(kind):
    s = np.asarray(jax.nn.softmax(3 * jax.random.normal(jax.random.key(0), (DEVICES, 6, 4))))
    entry = ATTACKS[kind]
    lie = adapt_to_soft_decisions(entry.build(0.3), entry.certain)
    mixer = with_byzantine(ddjax.server(), lie, jnp.arange(DEVICES) == 0)
    mixed, _, _ = jit(mixer.mix)(jax.random.key(1), s, mixer.init(s, 2), one_round(np.eye(DEVICES)))
    value = DEVICES * np.asarray(mixed[1]) - s[1:].sum(0)
    np.testing.assert_allclose(value.sum(-1), 1, atol=1e-5)
    assert value.min() > -1e-5
    if kind == "flip":
        assert (value.argmax(-1) == s[1:].mean(0).argmin(-1)).all()


@pytest.mark.second_tier("training")
@pytest.mark.slow
def test_scores_are_those_of_the_honest_devices(tmp_path, capsys):
    flags = [*FAST, "--devices=6", "--byzantine=noise:0.34", f"--output_dir={tmp_path}"]
    assert call(*flags) == 0
    assert "byzantine  noise:0.34" in capsys.readouterr().out
    devices = pd.read_csv(tmp_path / "devices.csv")
    scores = devices[devices["round"] == 6].accuracy
    assert scores.isna().sum() == 2
    for name in ("mean", "min", "max"):
        assert summary(tmp_path)[f"accuracy_{name}"] == pytest.approx(getattr(scores, name)())
    run = read_run(tmp_path, {})
    assert (run.models == np.where(scores.isna(), "no score", "linear")).all()
    texts = [text.get_text() for text in graph_figure(run, "").legends[0].get_texts()]
    assert texts[:2] == ["linear", "no score"]


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"algorithm": "gossip", "byzantine": "flip:0.2"}, "--byzantine is not used by gossip; it belongs to .*fedavg"),
        (
            {"algorithm": "fedavg", "mixing": "clipped_gossip"},
            "server of fedavg averages, or uses trimmed_mean:K, geometric_median, krum.*, median",
        ),
        ({"algorithm": "kt_pfl", "mixing": "median"}, "mixing is not used by kt_pfl"),
        ({"byzantine": "dissensus:0.3", "algorithm": "fedavg"}, "needs devices that mix with neighbours"),
        ({"byzantine": "dissensus:0.3", "mixing": "choco"}, "which choco does not support"),
        ({"byzantine": "flip:0.01"}, "fraction of 0.01 of 4 devices rounds to no device"),
        ({"byzantine": "flip:0.6"}, "FRACTION must be a number from 0 to 0.49"),
        (
            {"mixing": "median", "consensus": "tracking"},
            "tracking needs a mixer that keeps the mean .* median does not",
        ),
    ],
)
def test_what_cannot_be_is_refused(settings, message):
    with pytest.raises(InputError, match=message):
        build(Settings(devices=4, models="linear", **settings))
