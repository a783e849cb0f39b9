"""Differential privacy, simulated time and second models in protocols, and the vocabulary that all forms share."""

import inspect

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import ddjax
from ddjax.algorithms.consensus.operations import ConsensusOperations
from ddjax.experiments import build
from ddjax.extensions.methods.operations import Operations
from ddjax.extensions.protocols.operations import ProtocolOperations
from ddjax.learning import LossTerm

N = 4
SMALL = {"models": "linear", "devices": N, "rounds": 3, "eval_every": 3, "host_devices": 1, "seed": 1}
SMALL |= {"examples_per_device": 20, "reference_size": 32, "batch_size": 8, "learning_rate": 0.1}
FORWARD = 2 * 64 * 10  # FLOPs of the linear model on one digit; its training step takes twice as many


@pytest.fixture
def clock(tmp_path):
    """A profile with 10⁶ FLOPs per second, 10⁵ bytes per second in both directions, and round trips of 0.2 s."""
    path = tmp_path / "slow.csv"
    path.write_text(
        "gflops,upload_mbps,download_mbps,latency_ms,compute_watts,radio_watts\n0.001,0.8,0.8,200,1,1\n", "utf-8"
    )
    return str(path)


def run_to_end(**settings):
    *_, (snapshot, _) = build(**settings).iterate()
    return snapshot.state


def my_fedavg(state, net):
    net.devices = [group._replace(params=net.broadcast(state.model)) for group in net.devices]
    net.train()
    model = net.upload(net.devices[0].params, weights=net.problem.private_counts)
    net.devices = [group._replace(params=ddjax.stacked.replicate_tree(model, N)) for group in net.devices]
    return {"model": model}


def start_model(net):
    return {"model": jax.tree.map(lambda leaf: leaf[0], net.devices[0].params)}


def my_dsgd(state, net):
    net.train()
    net.devices = [group._replace(params=net.mix(group.params)) for group in net.devices]


@pytest.mark.second_tier("extensions")
@pytest.mark.parametrize(
    ("function", "options", "twin"),
    [(my_fedavg, {"state": start_model}, ddjax.fedavg), (my_dsgd, {"graph": True}, ddjax.dsgd)],
)
def test_twins_have_the_same_noise_and_the_same_time(function, options, twin):
    pytest.importorskip("dp_accounting")
    settings = SMALL | {"epsilon": 8, "clock": "phones:1", "local_steps": 2, "message_loss": 0.0}
    runs = [build(**settings, algorithm=name) for name in (ddjax.protocol(function, reference="none", **options), twin)]
    np.testing.assert_array_equal(*(run.problem.protection.noise_multiplier for run in runs))
    ours, builtin = (run.run()[-1] for run in runs)
    np.testing.assert_allclose(ours.loss, builtin.loss, 1e-4)
    np.testing.assert_array_equal(ours.score, builtin.score)
    assert ours.seconds == pytest.approx(builtin.seconds)
    assert ours.joules == pytest.approx(builtin.joules)


@pytest.mark.second_tier("extensions")
def test_the_noise_covers_the_steps_of_both_models():
    pytest.importorskip("dp_accounting")

    @ddjax.protocol(second_model="linear")
    def both(state, net):
        net.train()
        net.train(second=True, correct=lambda key, g, params, _: g, corrections=[net.second_params])
        net.distill(net.average(net.predict(second=True)))

    assert build(**SMALL, algorithm=both, epsilon=8, local_steps=5).private_steps == 3 * 2 * 5


@pytest.mark.second_tier("extensions")
def test_each_exchange_of_a_round_takes_its_own_time(clock):
    @ddjax.protocol
    def twice(state, net):
        for _ in range(2):
            net.train()
            net.distill(net.average(net.predict()), epochs=3)

    first, last = build(**SMALL, algorithm=twice, clock=clock).run()
    computing = (8 * 2 + 32 + 3 * 32 * 2) * FORWARD / 1e6
    sending = 2 * 32 * 10 * 4 / 1e5
    assert last.seconds["slow"] - first.seconds["slow"] == pytest.approx(3 * 2 * (computing + sending + 0.2), 1e-5)
    assert last.joules["slow"] - first.joules["slow"] == pytest.approx(3 * 2 * (computing + sending), 1e-5)


@pytest.mark.second_tier("extensions")
@pytest.mark.parametrize(("algorithm", "passes"), [("fedgh", 20), ("lg_fedavg", 0), ("fed_distill", 0)])
def test_builtin_protocols_take_the_time_of_their_work_and_their_bytes(clock, algorithm, passes):
    last = build(**SMALL, algorithm=algorithm, clock=clock, partition="iid").run()[-1]
    computing = 3 * (8 * 2 + passes) * FORWARD / 1e6
    assert last.joules["slow"] == pytest.approx(computing + 2 * np.mean(last.bytes.total) / N / 2 / 1e5, 1e-5)
    assert last.seconds["slow"] >= last.joules["slow"] + 3 * 0.2 - 1e-5


@pytest.mark.second_tier("extensions")
def test_a_second_model_learns_as_a_first_one_would():
    @ddjax.protocol(reference="none", second_model="linear", graph=True)
    def by_second(state, net):
        net.train(second=True)
        net.second_params = net.mix(net.second_params)
        net.devices = [group._replace(params=net.second_params) for group in net.devices]

    ours, builtin = (build(**SMALL, algorithm=name, optimizer="adam").run()[-1] for name in (by_second, "dsgd"))
    np.testing.assert_allclose(ours.loss, builtin.loss, 1e-5)
    assert ours.bytes == builtin.bytes


@pytest.mark.second_tier("training")
def test_devices_of_any_architecture_share_a_second_model_and_resume(tmp_path):
    @ddjax.protocol(reference="none", second_model="mlp_8")
    def mentored(state, net):
        def imitate(batch, mentee):
            targets = jax.nn.softmax(net.second_learner.outputs(mentee, batch.inputs))
            return optax.softmax_cross_entropy(batch.outputs, targets)

        net.train(second=True)
        net.second_params = net.average(net.second_params)
        net.train(term=LossTerm(imitate), arrays=net.second_params)

    settings = SMALL | {"algorithm": mentored, "models": "linear:2+mlp_4:2", "eval_every": 1, "verbose": False}
    settings |= {"second_model": "linear", "churn": "3:1"}
    whole = ddjax.train(**settings)
    ddjax.train(**settings | {"rounds": 1}, output_dir=tmp_path, checkpoint_every=1)
    resumed = ddjax.train(**settings, output_dir=tmp_path, checkpoint_every=1, resume=True)
    np.testing.assert_array_equal(whole.metrics["loss"], resumed.metrics["loss"])
    assert whole.summary["bytes_sent_total"] % (650 * 4) == 0


@pytest.mark.second_tier("extensions")
def test_the_server_trains_a_model_of_features():
    @ddjax.protocol(server_model="linear", server_inputs="features", reference_labels=True)
    def classifier(state, net):
        net.train()
        features = net.upload(net.predict(features=True))
        net.distill(jax.nn.one_hot(net.reference_labels, 10), epochs=20, x=features, server=True)
        net.distill(net.broadcast(net.predict(x=features, server=True)))

    state = run_to_end(**SMALL | {"models": "mlp_16"}, algorithm=classifier)
    assert sorted(leaf.shape for leaf in jax.tree.leaves(state.server_model[0].params)) == [(1, 10), (1, 10, 16)]


@pytest.mark.parametrize("operation", ["mix", "gather", "answer", "upload", "broadcast", "average", "distill"])
def test_an_operation_takes_its_values_and_its_mask_in_one_way(operation):
    forms = [getattr(form, operation, None) for form in (ConsensusOperations, Operations, ProtocolOperations)]
    signatures = [inspect.signature(form).parameters.values() for form in forms if form]
    shared = [[(p.name, p.kind) for p in items if p.kind != p.KEYWORD_ONLY or p.name == "mask"] for items in signatures]
    assert len(shared) > 1
    assert all(parameters == shared[0] for parameters in shared)
    assert "mask" in dict(shared[0])


@pytest.mark.second_tier("extensions")
def test_weights_and_fill_mean_the_same_in_a_method_and_in_a_protocol():
    x, weights, mask = jnp.arange(4.0), np.array([1, 2, 3, 4]), np.array([True, False, True, True])

    def compute(net):
        means = net.upload(x, mask=mask, weights=weights), net.upload(x, mask=mask, weights=weights, fill=7)
        return jnp.stack([*means, *net.upload(x, 2 * x, mask=True)])

    @ddjax.method(state=lambda x, net: {"means": jnp.zeros(4)})
    def as_method(s, net, step_size):
        return {"x": s.x - step_size * net.grad(s.x), "means": compute(net)}

    @ddjax.protocol(reference="none", state=lambda net: {"means": jnp.zeros(4)})
    def as_protocol(state, net):
        net.train()
        return {"means": compute(net)}

    for algorithm in as_method, as_protocol:
        state = run_to_end(**SMALL, algorithm=algorithm)
        np.testing.assert_allclose(state.variables["means"], [18 / 8, 32 / 10, 1.5, 3], 1e-6)


@pytest.mark.second_tier("extensions")
def test_the_mean_of_a_server_has_one_size():
    @ddjax.consensus_rule
    def as_rule(s, net):
        net.train(net.mix(net.predict()))

    @ddjax.protocol
    def as_protocol(state, net):
        net.train()
        net.distill(net.average(net.predict()))

    for choice in {"consensus": as_rule, "mixing": "server"}, {"algorithm": as_protocol}:
        up, down = 32 * 10 // 2 + 8, 32 * 10 + 8
        assert build(**SMALL, **choice, compressor="bits:4").run()[-1].bytes.total == 3 * N * (up + down)
