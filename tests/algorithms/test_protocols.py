"""Protocols against built-in algorithms, counts of bytes by hand, and NumPy."""

import runpy
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx
from testlib.small import CLASSES, DEVICES, close, compressor, make_learners, matrix_of, small_problem

import ddjax
from ddjax.algorithms.protocols.operations import ProtocolOperations
from ddjax.algorithms.protocols.setup import Setup
from ddjax.learning import round_keys
from ddjax.networks import Faulty
from ddjax.registry import atomic_registration
from ddjax.types import DevicesState

SMALL = {"models": "linear", "devices": 4, "rounds": 4, "eval_every": 4, "host_devices": 1, "verbose": False}
SMALL |= {"examples_per_device": 20, "reference_size": 32}
PROBLEM = small_problem()
X = np.random.default_rng(0).normal(size=(DEVICES, 4, CLASSES)).astype(np.float32)
MASK = np.arange(DEVICES) % 3 > 0
DIGITS = ddjax.load_dataset("digits")


@pytest.fixture(autouse=True)
def _forget_protocols():
    with pytest.raises(GeneratorExit), atomic_registration():  # noqa: PT012
        yield
        raise GeneratorExit


def open_net(problem=PROBLEM, names=("linear",), **setup):
    state = DevicesState(jnp.int32(0), ())
    return ProtocolOperations(Setup(make_learners(names), **setup), round_keys(jax.random.key(1)), state, problem)


def count_bytes(net):
    return sum(net._sizes[kind] * int(counts.sum()) for kind, counts in net._ledger.messages.items())


def test_a_mask_selects_the_senders_and_whole_numbers_cost_their_type():
    net = open_net()
    mean = net.upload({"x": X, "votes": X[..., 0].astype(np.int8), "flags": X > 0}, mask=MASK)
    close(mean["x"], X[MASK].mean(0))
    close(mean["flags"], (X[MASK] > 0).mean(0))
    assert count_bytes(net) == 4 * (12 * 4 + 4 + 2)


def test_only_floats_are_compressed_and_all_devices_decode_one_broadcast():
    net = open_net(compressor=compressor("bits:2"))
    numbers, labels = net.broadcast((X[0], np.arange(5, dtype=np.uint16)))
    assert len(np.unique(numbers)) <= 4
    assert (numbers == numbers[0]).all()
    np.testing.assert_array_equal(labels, np.tile(np.arange(5), (DEVICES, 1)))
    assert count_bytes(net) == DEVICES * (3 + 8 + 10)


def test_each_marked_row_is_a_message_with_an_index():
    net = open_net(compressor=compressor("sign"))
    rows = X[..., 0] > 0
    (values,), (weights,) = net.gather(X, mask=rows)
    close(values, rows[..., None] * np.sign(X) * np.abs(X).mean(-1, keepdims=True))
    close(weights[..., 0], rows / rows.sum(0))
    assert count_bytes(net) == rows.sum() * (1 + 4 + 4)


def test_a_group_sends_its_own_rows():
    net = open_net(names=("linear", "mlp_4"))
    close(net.average(X[3:], group=1), np.broadcast_to(X[3:].mean(0), X[3:].shape))
    assert [counts.tolist() for counts in net._ledger.messages.values()] == 2 * [[0, 0, 0, 1, 1, 1]]


def test_neighbours_get_the_compressed_message_and_a_device_keeps_its_own():
    net = open_net(has_graph=True, compressor=compressor("sign"))
    matrix = matrix_of(PROBLEM.network)
    own = np.diag(matrix.diagonal())
    signs = np.sign(X) * np.abs(X).mean((1, 2), keepdims=True)
    expected = np.tensordot(matrix - own, signs, 1) + np.tensordot(own, X, 1)
    close(net.mix(X), expected)
    values, weights = net.gather(X)
    close((weights * values).sum(1), expected)
    assert count_bytes(net) == 2 * (2 * DEVICES) * (2 + 4)


def test_a_lost_message_is_sent_but_does_not_arrive():
    net = open_net(PROBLEM._replace(network=Faulty(PROBLEM.network, message_loss=0.5)))
    reached = np.asarray(net.participants)
    assert 0 < reached.sum() < DEVICES
    close(net.average(X), np.where(reached[:, None, None], X[reached].mean(0), X))
    assert not net.broadcast(X[0])[~reached].any()
    assert count_bytes(net) == 3 * DEVICES * 48


def sharpened(state, net, cold=0.1):
    net.train()
    net.distill(net.broadcast(jax.nn.softmax(net.upload(net.predict()) / cold)))


@pytest.mark.slow
@pytest.mark.parametrize(
    "conditions", [{"compressor": "bits:2", "churn": "3:2"}, {"byzantine": "noise:0.25", "mixing": "median"}]
)
def test_three_statements_are_ds_fl(conditions):
    protocol = ddjax.protocol(sharpened, sends_probabilities=True)
    ours, builtin = (ddjax.train(**SMALL, **conditions, algorithm=name).metrics for name in (protocol, "ds_fl"))
    columns = ["accuracy_mean", "loss", "distillation_loss", "bytes_sent_total", "bytes_reference"]
    np.testing.assert_allclose(ours[columns], builtin[columns], rtol=1e-5)


def wide(rngs):
    return nnx.Sequential(lambda x: x.reshape(len(x), -1), nnx.Linear(64, 10, rngs=rngs))


@pytest.mark.slow
def test_the_servers_model_predicts_after_a_resumed_run(tmp_path):
    @ddjax.protocol(server_model="mlp", predicts="server", reference="server", reference_labels=True)
    def central(state, net):
        net.distill(jax.nn.one_hot(net.reference_labels, 10), epochs=3, server=True)

    settings = SMALL | {"algorithm": central, "server_model": wide, "output_dir": tmp_path, "checkpoint_every": 4}
    with pytest.warns(UserWarning, match="sends no message"):  # noqa: PT031
        ddjax.train(**settings)
        summary = ddjax.train(**settings | {"rounds": 8}, resume=True).summary
    predicted = ddjax.load_run(tmp_path, models=wide).predict(DIGITS.x_test)["class"]
    assert (predicted == DIGITS.y_test).mean() == pytest.approx(summary["accuracy_mean"])
    assert summary["accuracy_mean"] > 0.4  # the devices have not trained
    assert summary["bytes_reference"] == 0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "settings", "size"),
    [
        ("fed_et", {"models": "linear:2+mlp_8:2", "server_model": "mlp_8"}, 2 * 2 * 4 * (650 + 610)),
        ("pens", {}, 8 * 4 * 650),
        ("fedhe", {"batch_size": 0, "partition": "iid", "examples_per_device": 200}, 4 * 10 * 44 * 7 / 4),
    ],
)
def test_the_published_methods_of_the_recipe_send_what_their_papers_say(name, settings, size):
    protocol = runpy.run_path(str(Path(__file__).parents[2] / "docs/recipes/protocols.py"))[name]
    assert ddjax.train(**SMALL | settings, algorithm=protocol).summary["bytes_sent_total"] == 4 * size


@pytest.mark.parametrize(
    ("step", "options", "message"),
    [
        (lambda net: net.mix(net.predict()), {}, "graph=True"),
        (lambda net: net.predict(server=True), {}, "server_model"),
        (lambda net: net.predict(), {"reference": "server"}, "no reference set"),
        (lambda net: net.upload(net.predict()[0]), {}, r"begin with the axes \[4\]"),
        (lambda net: net.distill(net.upload(net.predict())), {}, r"needs targets \[4, 32, 10\]"),
        (lambda net: jax.lax.cond(True, net.train, net.train), {}, "inside jax.lax"),
        (lambda net: {"total": net.predict()}, {"state": lambda net: {"total": 0.0}}, "total must stay"),
        (lambda net: setattr(net, "devices", net.devices[0].params), {}, r"_replace\(params="),
        (lambda net: setattr(net.devices[0], "params", 0), {}, r"_replace\(params="),
        (lambda net: net.train(net.predict()), {}, "call net.distill"),
        (lambda net: None, {"state": "c"}, "is a function"),
        (lambda net: {"other": 1}, {}, "variables of `state`"),
        (lambda net: None, {"state": lambda net: {"x": net.upload(net.predict())}}, "before the first round"),
    ],
)
def test_mistakes_are_refused(step, options, message):
    def mistaken(state, net):
        return step(net)

    with pytest.raises(ddjax.InputError, match=message):
        ddjax.train(**SMALL, algorithm=ddjax.protocol(mistaken, **options))


def test_a_compressor_that_suits_no_message_is_refused():
    with pytest.raises(ddjax.InputError, match="suits none"):
        ddjax.train(**SMALL | {"models": "mlp_8"}, algorithm="fedproto", compressor="top_classes:2")


@pytest.mark.parametrize(
    ("build", "up", "down"),
    [
        (lambda *a, **k: ddjax.kt_pfl(*a, reference_batch_size=5, **k), 15 + 8, 15 + 8),
        (ddjax.fed_distill, 3 + 8 + 4, 3 + 8 + 4),
        (ddjax.fedtgp, 4 + 8 + 4, 4 + 8 + 4),
        (ddjax.fedgh, 4 + 8 + 4, 5 * 3 + 8),
    ],
)
def test_baselines_compress_both_directions(build, up, down):
    sizes = build(make_learners(("mlp_4",)), compressor=compressor("uint8")).message_bytes(PROBLEM)
    assert ([*sizes.up.values()], [*sizes.down.values()]) == ([up], [down])
