"""Protocols against built-in algorithms, counts of bytes by hand, and NumPy."""

import dataclasses
import runpy
from pathlib import Path
from types import SimpleNamespace

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx
from scipy.special import softmax
from testlib.small import CLASSES, DEVICES, close, compressor, make_learners, matrix_of, small_problem

import ddjax
from ddjax.experiments import build
from ddjax.extensions.protocols.operations import ProtocolOperations
from ddjax.extensions.protocols.setup import Setup
from ddjax.learning import LossTerm, round_keys
from ddjax.mixing.server import make_server_receiver
from ddjax.networks import Faulty
from ddjax.registry import atomic_registration
from ddjax.stacked import add, subtract
from ddjax.types import MixerState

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
    population = make_learners(names)
    state = SimpleNamespace(round=jnp.int32(0), devices=population.shapes, memory=3 * [MixerState()])
    setup = Setup(population, needs_checks=True, **setup)
    return ProtocolOperations(setup, round_keys(jax.random.key(1)), state, problem)


def count_bytes(net):
    return sum(net._messages[kind].size * int(counts.sum()) for kind, counts in net._ledger.messages.items())


def test_a_mask_selects_the_senders_and_whole_numbers_cost_their_type():
    net = open_net()
    mean = net.upload({"x": X, "votes": X[..., 0].astype(np.int8), "flags": X > 0}, mask=MASK)
    close(mean["x"], X[MASK].mean(0))
    close(mean["flags"], (X[MASK] > 0).mean(0))
    assert count_bytes(net) == 4 * (12 * 4 + 4 + 2)


@pytest.mark.second_tier("extensions")
def test_only_floats_are_compressed_and_all_devices_decode_one_broadcast():
    net = open_net(compressor=compressor("bits:2"))
    numbers, labels = net.broadcast((X[0], np.arange(5, dtype=np.uint16)))
    assert 0 < np.abs(numbers - X[0]).max() <= np.ptp(X[0]) / 255  # a server's arrays have eight bits
    assert (numbers == numbers[0]).all()
    np.testing.assert_array_equal(labels, np.tile(np.arange(5), (DEVICES, 1)))
    assert count_bytes(net) == DEVICES * (12 + 8 + 10)


@pytest.mark.second_tier("extensions")
def test_signs_of_marked_rows_have_a_scale_each_and_the_mask_has_a_bit_per_row():
    net = open_net(compressor=compressor("sign"))
    rows = X[..., 0] > 0
    (values,), (weights,) = net.gather(X, mask=rows)
    close(values, rows[..., None] * np.sign(X) * np.abs(X).mean(-1, keepdims=True))
    close(weights[..., 0], rows / rows.sum(0))
    assert count_bytes(net) == rows.sum() * (1 + 4) + DEVICES


@pytest.mark.second_tier("extensions")
def test_a_group_sends_its_own_rows():
    net = open_net(names=("linear", "mlp_4"))
    close(net.average(X[3:], group=1), np.broadcast_to(X[3:].mean(0), X[3:].shape))
    assert [counts.tolist() for counts in net._ledger.messages.values()] == 2 * [[0, 0, 0, 1, 1, 1]]


@pytest.mark.second_tier("extensions")
def test_neighbours_get_the_compressed_message_and_a_device_keeps_its_own():
    net = open_net(has_graph=True, compressor=compressor("sign"))
    matrix = matrix_of(PROBLEM.network)
    own = np.diag(matrix.diagonal())
    signs = np.sign(X) * np.abs(X).mean((1, 2), keepdims=True)
    expected = np.tensordot(matrix - own, signs, 1) + np.tensordot(own, X, 1)
    values, weights = net.gather(X)
    close((weights * values).sum(1), expected)
    assert count_bytes(net) == 2 * DEVICES * (2 + 4)


def test_arrays_of_different_kinds_have_their_own_ranges_and_a_single_number_is_exact():
    net = open_net(compressor=compressor("uint8"))
    counts = 1000 + np.arange(DEVICES, dtype=np.float32) / 3
    (small, large, single), _ = net.gather((X, 1e6 * X, counts))
    np.testing.assert_allclose(small[0], X, atol=np.ptp(X) / 255)
    np.testing.assert_allclose(large[0], 1e6 * X, atol=1e6 * np.ptp(X) / 255)
    np.testing.assert_array_equal(single[0], counts)
    assert count_bytes(net) == DEVICES * (2 * (12 + 8) + 4)


def test_a_mask_of_mix_moves_the_weights_of_unused_links_to_the_diagonal():
    net = open_net(has_graph=True, mixer=ddjax.weighted_average())
    matrix = matrix_of(PROBLEM.network) * np.outer(MASK, MASK)
    close(net.mix(X, mask=MASK), np.tensordot(matrix + np.diag(1 - matrix.sum(1)), X, 1))
    close(net.mix(X, mask=False), X)
    assert count_bytes(net) == 4 * 48  # the pairs 1, 2 and 4, 5


def test_a_lost_message_is_sent_but_does_not_arrive():
    net = open_net(PROBLEM._replace(network=Faulty(PROBLEM.network, message_loss=0.5)))
    reached = np.asarray(net.participants)
    assert 0 < reached.sum() < DEVICES
    close(net.average(X), np.where(reached[:, None, None], X[reached].mean(0), X))
    assert not net.broadcast(X[0])[~reached].any()
    net.upload(X, mask=net.participants)
    assert count_bytes(net) == 4 * DEVICES * 48


def test_an_attack_changes_what_the_server_averages():
    def send_sevens(key, honest):
        return jnp.full_like(honest.value, 7)

    net = open_net()
    receiver = make_server_receiver(send_sevens, jnp.asarray(~MASK), None)
    net._setup = dataclasses.replace(net._setup, population=dataclasses.replace(net._setup.population, heard=receiver))
    close(net.upload(X), np.where(MASK[:, None, None], X, 7).mean(0))


@pytest.mark.slow
def test_three_statements_follow_a_loop_of_ds_fl_in_numpy():
    """The models are linear, and each phase is one step on all its examples."""

    @ddjax.protocol(common_start=False)
    def sharpened(state, net):
        net.train()
        net.distill(net.broadcast(jax.nn.softmax(net.upload(net.predict()) / 0.1)))

    settings = SMALL | {"batch_size": 0, "learning_rate": 0.2, "partition": "iid"}
    del settings["verbose"]
    run = build(**settings, algorithm=sharpened)
    problem = jax.device_get(run.problem)
    before = run.simulation.init(jax.random.key(0))
    bias, weight = (np.array(leaf, float) for leaf in jax.tree.leaves(before.devices[0].params))
    after, _ = run.simulation.advance(jax.random.key(0), before, run.simulation.begin(before), until=3)

    def predict(n, x):
        return softmax(x @ weight[n].T + bias[n], -1)

    def step(n, x, targets):
        errors = (predict(n, x) - targets) / len(x)
        weight[n] -= 0.2 * errors.T @ x
        bias[n] -= 0.2 * errors.sum(0)

    x, reference = (np.reshape(array[:], (len(array), -1)) for array in (problem.x, problem.reference))
    for _ in range(3):
        for n, rows in enumerate(problem.private_indices):
            step(n, x[rows], np.eye(10)[problem.y[rows]])
        targets = softmax(np.mean([predict(n, reference) for n in range(4)], 0) / 0.1, -1)
        for n in range(4):
            step(n, reference, targets)
    np.testing.assert_allclose(jax.tree.leaves(after.devices[0].params)[1], weight, atol=1e-4)


def twin_of_fedavg(state, net):
    net.train()
    (before,), (after,) = state.devices, net.devices
    mean = net.average(subtract(after.params, before.params), weights=net.problem.private_counts, error_feedback=True)
    net.devices = [after._replace(params=add(before.params, mean))]


def twin_of_dsgd(state, net):
    net.train()
    net.devices = [group._replace(params=net.mix(group.params)) for group in net.devices]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("algorithm", "settings"),
    [
        ("fedavg", {"partition": "quantity"}),
        ("fedavg", {"compressor": "top_k:0.2"}),
        ("dsgd", {}),
        ("dsgd", {"compressor": "bits:4"}),
        ("dsgd", {"mixing": "choco", "compressor": "identity"}),
        ("dsgd", {"mixing": "choco"}),
        *(
            pytest.param("dsgd", settings, marks=pytest.mark.second_tier("training"))
            for settings in (
                {"mixing": "choco", "compressor": "low_rank:1", "choco_initial_step_size": 0.4},
                {"mixing": "push_sum", "topology": "directed_ring"},
                {"mixing": "median", "byzantine": "noise:0.25", "churn": "3:2"},
                {"mixing": "tree", "compressor": "sign"},
                {"mixing": "server", "compressor": "sign", "message_loss": 0.3},
            )
        ),
    ],
)
def test_a_protocol_equals_its_built_in_twin(algorithm, settings):
    function = twin_of_fedavg if algorithm == "fedavg" else twin_of_dsgd
    twin = ddjax.protocol(function, reference="none", graph=algorithm == "dsgd")
    settings = SMALL | {"local_steps": 2, "models": "mlp_8"} | settings
    ours, builtin = (ddjax.train(**settings, algorithm=name).metrics for name in (twin, algorithm))
    columns = ["accuracy_mean", "loss", "bytes_sent_total", "bytes_sent_server", "bytes_reference"]
    np.testing.assert_allclose(ours[columns], builtin[columns], rtol=1e-4)


@pytest.mark.second_tier("training")
def test_error_feedback_and_a_mixer_keep_their_memory_when_a_run_is_resumed(tmp_path):
    @ddjax.protocol(reference="none", graph=True)
    def both(state, net):
        twin_of_fedavg(state, net)
        twin_of_dsgd(state, net)

    settings = SMALL | {"algorithm": both, "mixing": "choco", "compressor": "sign", "choco_step_size": 0.5}
    ddjax.train(**settings, output_dir=tmp_path, checkpoint_every=4)
    resumed = ddjax.train(**settings | {"rounds": 8}, output_dir=tmp_path, resume=True)
    assert resumed.summary["loss"] == ddjax.train(**settings | {"rounds": 8}).summary["loss"]


@pytest.mark.second_tier("extensions")
@pytest.mark.slow
def test_a_term_gets_the_indices_of_its_examples_and_predict_gives_features():
    seen = {}

    @ddjax.protocol
    def inspected(state, net):
        def collect(batch, weights):
            return jnp.zeros(20).at[batch.indices].add(weights * batch.labels)

        labels = net.train(term=LossTerm(lambda batch, arrays: 0 * batch.loss, collect))
        expected = net.problem.y[net.problem.private_indices]
        jax.debug.callback(seen.update, labels=labels, expected=expected, features=net.predict(features=True))
        jax.debug.callback(seen.update, inputs=net.reference.reshape(32, -1))

    ddjax.train(
        **SMALL | {"rounds": 1}, algorithm=inspected, local_epochs=1, batch_size=8, micro_batch=3, partition="iid"
    )
    np.testing.assert_array_equal(seen["labels"], seen["expected"])
    close(seen["features"], np.broadcast_to(seen["inputs"], (4, 32, 64)))  # the models are linear


def wide(rngs):
    return nnx.Sequential(lambda x: x.reshape(len(x), -1), nnx.Linear(64, 10, rngs=rngs))


@pytest.mark.second_tier("extensions")
@pytest.mark.slow
def test_the_servers_model_predicts_after_a_resumed_run(tmp_path):
    @ddjax.protocol(server_model="mlp", predicts="server", reference="server", reference_labels=True)
    def central(state, net):
        net.train()
        net.server_params = jax.tree.map(lambda leaf: 0.99 * leaf, net.server_params)
        net.distill(jax.nn.one_hot(net.reference_labels, 10), epochs=3, server=True)

    settings = SMALL | {"algorithm": central, "server_model": wide, "output_dir": tmp_path, "checkpoint_every": 4}
    ddjax.train(**settings)
    summary = ddjax.train(**settings | {"rounds": 8}, resume=True).summary
    predicted = ddjax.load_run(tmp_path, models=wide).predict(DIGITS.x_test)["class"]
    assert (predicted == DIGITS.y_test).mean() == pytest.approx(summary["accuracy_mean"])
    assert summary["accuracy_server_model"] == summary["accuracy_mean"] > 0.4
    assert "are those of the server's model" in ddjax.report(tmp_path).markdown()
    assert summary["bytes_reference"] == 0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "settings", "size"),
    [
        ("fed_et", {"models": "linear:2+mlp_8:2", "server_model": "mlp_8"}, 2 * 2 * 4 * (650 + 610)),
        ("pens", {}, 8 * 4 * 650),
        ("fedhe", {"batch_size": 0, "partition": "iid", "examples_per_device": 200}, 4 * (10 * 40 * 7 + 2 * 8) / 4),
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
        (lambda net: {"other": 1}, {}, "variables that `state` declares"),
        (lambda net: net.distill(net.predict()), {}, "reads no private example"),
        (lambda net: net.train(), {"server_model": "mlp_8", "predicts": "server"}, "never learns"),
        (lambda net: net.train() or net.distill(10 * net.predict(logits=True)), {}, "negative targets"),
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
        (lambda *a, **k: ddjax.kt_pfl(*a, reference_batch_size=5, **k), [15 + 8], [15 + 8]),
        (ddjax.fed_distill, [3 + 2, 1, 1], [3 + 2, 1, 1]),
        (ddjax.fedtgp, [4 + 2, 1, 1], [4 + 2, 1, 1]),
        (ddjax.fedgh, [4 + 2, 1, 1], [5 * 3 + 8]),
    ],
)
def test_baselines_compress_both_directions(build, up, down):
    """Three rows share the 8 bytes of their range; what they leave is counted in single bytes, after the mask."""
    sizes = build(make_learners(("mlp_4",)), compressor=compressor("uint8")).message_bytes(PROBLEM)
    assert ([*sizes.up.values()], [*sizes.down.values()]) == (up, down)
