"""A protocol gets what a built-in algorithm gets, and neither gets the test set or a broadcast that it has missed."""

import dataclasses
import sys

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import ddjax
from ddjax.algorithms import ALGORITHMS, Variant, build_fedavg
from ddjax.algorithms.fedavg import FEDERATED
from ddjax.experiments import build
from ddjax.runs.descriptions.overview import _describe_training
from ddjax.stacked import replicate_tree

SMALL = {"models": "linear", "devices": 4, "rounds": 3, "eval_every": 3, "host_devices": 1}
SMALL |= {"examples_per_device": 20, "reference_size": 8}
STUDY = {"dataset": "quadratic", "devices": 4, "points": 5, "verbose": False}


def my_dsgd(state, net, laziness=0.0):
    net.train()
    (group,) = net.devices
    mixed = jax.tree.map(lambda x, y: laziness * x + (1 - laziness) * y, group.params, net.mix(group.params))
    net.devices = [group._replace(params=mixed)]


@pytest.mark.second_tier("extensions")
def test_dsgd_as_a_protocol_has_the_average_model_of_dsgd():
    protocol = ddjax.protocol(my_dsgd, reference="none", graph=True)
    ours, builtin = (build(**SMALL, algorithm=name, learning_rate=0.5).run()[-1] for name in (protocol, "dsgd"))
    assert ours.average_score == builtin.average_score != np.mean(builtin.score)


def test_several_architectures_have_no_average_model():
    @ddjax.protocol
    def alone(state, net):
        net.train()

    assert "average" not in build(**SMALL | {"models": "linear:2+mlp_4:2"}, algorithm=alone).algorithm.extras


@pytest.mark.second_tier("extensions")
@pytest.mark.slow
def test_dsgd_as_a_protocol_gives_the_tuned_curve_of_dsgd():
    protocol = ddjax.protocol(my_dsgd, reference="none", graph=True)
    study = ddjax.convergence(**STUDY, algorithm=[protocol, "dsgd"], laziness=[0.0, 0.5], target_error=0.05, rounds=200)
    runs = study.runs
    assert runs["algorithm"].tolist() == ["my_dsgd", "my_dsgd", "dsgd"]
    assert np.isfinite(runs["rounds_to_target"][2])
    for name in "step_size", "rounds_to_target", "bytes_to_target", "gradient_evaluations_to_target":
        assert runs[name][0] == runs[name][2]
    curves = study.curves
    ours, lazy = (curves[curves["laziness"] == value] for value in (0, 0.5))
    for name in "suboptimality", "consensus_error":
        np.testing.assert_allclose(ours[name], curves.loc[curves["algorithm"] == "dsgd", name], 1e-9)
    assert not np.allclose(ours["consensus_error"], lazy["consensus_error"])


def test_a_study_refuses_an_algorithm_and_not_its_parameter():
    @ddjax.protocol(server_model="linear", predicts="server")
    def taught(state, net, tau=1):
        net.distill(net.upload(net.predict()), server=True, epochs=tau)

    with pytest.raises(ddjax.InputError, match="predicts with that of its server"):
        ddjax.convergence(**STUDY, algorithm=taught, tau=2)
    with pytest.raises(ddjax.InputError, match="no global or average model"):
        ddjax.convergence(**STUDY, algorithm="fedmd", distillation_epochs=2)


@pytest.mark.second_tier("extensions")
def test_the_steps_of_train_group_and_of_a_changed_population_count_for_their_devices():
    def run(train):
        @ddjax.protocol(reference="none")
        def trains(state, net):
            train(state, net)

        return build(**SMALL, algorithm=trains, local_steps=2, clock="phones:1").run()[-1]

    def train_some(state, net):
        (group,), (devices,) = net.population.groups, net.devices
        ids = jnp.array([3, 1, 3])
        chosen = jax.tree.map(lambda leaf: leaf[ids], devices)
        net.population.train_group(group, net.key(), state.round, chosen, net.problem, ids)
        net.devices = [devices]

    def train_longer(state, net):
        longer = dataclasses.replace(net.population, local_steps=4)
        net.devices, _ = longer.train(net.key(), state.round, net.devices, net.problem)

    some, longer = run(train_some), run(train_longer)
    assert (some.steps, longer.steps) == (3 * 2 * 3, 3 * 4 * 4)
    assert min(some.seconds.values()) > 0
    assert some.seconds == pytest.approx(longer.seconds)  # device 3 takes four steps


def test_a_protocol_that_takes_no_steps_is_not_said_to_have_an_optimizer():
    @ddjax.protocol(reference="none")
    def by_hand(state, net):
        means = net.problem.x[net.problem.private_indices].mean((1, 2, 3))
        net.devices = jax.tree.map(lambda leaf: (leaf.T + means.astype(leaf.dtype)).T, net.devices)

    assert _describe_training(build(**SMALL, algorithm=by_hand)).startswith("no local steps")


@pytest.mark.parametrize(
    "read",
    [
        lambda net: net.predict(x=net.problem.x_test),
        lambda net: jnp.zeros(360) == net.problem.y_test,
        lambda net: jax.jit(lambda problem: jnp.mean(problem.y_test))(net.problem),
        lambda net: jax.vmap(jnp.dot)(jnp.ones(360), net.problem.y_test),
        lambda net: net.problem.x_test.shape,
    ],
)
def test_a_protocol_cannot_read_a_test_set(read):
    @ddjax.protocol
    def peeks(state, net):
        net.train()
        read(net)

    with pytest.raises(ddjax.InputError, match=r"line \d+.*cannot read the test set.*reference set.*local test sets"):
        build(**SMALL, algorithm=peeks)


def test_a_hook_cannot_read_the_test_set():
    variant = Variant(init=lambda key, params, problem: (problem.y_test.mean(), ()))
    ALGORITHMS.add(FEDERATED("peeks", lambda population: build_fedavg(population, "peeks", variant)))
    with pytest.raises(ddjax.InputError, match="cannot read the test set"):
        build(**SMALL, algorithm="peeks")


def copy_broadcast(state, net):
    net.train()
    net.distill(replicate_tree(net.broadcast(net.upload(net.predict()))[0], 4))


def copy_mean(state, net):
    net.train()
    net.distill(replicate_tree(net.mix(net.predict())[0], 4))


def copy_answer(s, net):
    net.train(replicate_tree(net.answer(net.gather(net.predict())[0].mean(1))[0], 4))


@pytest.mark.second_tier("extensions")
@pytest.mark.parametrize(
    ("choose", "fault"),
    [
        (lambda: {"algorithm": ddjax.protocol(copy_broadcast)}, {"message_loss": 0.5}),
        (lambda: {"algorithm": ddjax.protocol(copy_broadcast)}, {"participation": 0.5}),
        (lambda: {"algorithm": ddjax.protocol(copy_mean, graph=True), "mixing": "server"}, {"churn": "3:2"}),
        (lambda: {"consensus": ddjax.consensus_rule(copy_answer), "mixing": "server"}, {"message_loss": 0.5}),
    ],
)
def test_a_device_may_take_the_copy_of_another_only_if_none_can_miss_it(choose, fault):
    settings = SMALL | choose()
    build(**settings)
    with pytest.raises(ddjax.InputError, match=r"line \d+.*without a message"):
        build(**settings, **fault)


@pytest.mark.second_tier("extensions")
@pytest.mark.slow
def test_a_protocol_resumes_after_an_earlier_revision_has_traced_its_round_otherwise(tmp_path):
    @ddjax.protocol(reference="none", graph=True)
    def gathers(state, net):
        net.train()
        (group,) = net.devices
        params = jax.tree.map(lambda x, weights: (weights * x).sum(1), *net.gather(group.params))
        net.devices = [group._replace(params=params)]

    settings = SMALL | {"algorithm": gathers, "output_dir": tmp_path, "verbose": False}
    settings |= {"eval_every": 1, "checkpoint_every": 1}
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("ddjax.storage.changes.round_traces.REVISION", 15)
        patch.setattr("ddjax.experiments.construction.factory.state_largest_degree", lambda topology: topology)
        ddjax.train(**settings | {"rounds": 1})
    resumed = ddjax.train(**settings, resume=True)
    assert resumed.summary["accuracy_mean"] == pytest.approx(build(**SMALL, algorithm="dsgd").run()[-1].score.mean())


ON_TWO_CORES = """
import jax, numpy as np, ddjax
jax.config.update("jax_num_cpu_devices", 2)

@ddjax.protocol(reference="none", graph=True, second_model="linear")
def crosses_groups(state, net):
    net.train(second=True)
    net.second_params = jax.tree.map(lambda x: x.mean(1), net.answer(net.gather(net.second_params)[0])[0])
    group, models = net.population.groups[0], jax.vmap(net.second_learner.restart)(net.second_params)
    middle = jax.tree.map(lambda leaf: leaf[2:6], models)
    net.population.train_group(group, net.key(), state.round, middle, net.problem, slice(2, 6))
    net.train()

settings = dict(algorithm=crosses_groups, models="linear:4+mlp_4:4", devices=8, rounds=2, eval_every=2, verbose=False)
one, two = (ddjax.train(**settings, host_devices=count) for count in (1, 2))
np.testing.assert_allclose(one.metrics["loss"], two.metrics["loss"], 1e-5)
"""


@pytest.mark.second_tier("extensions")
@pytest.mark.slow
def test_two_cores_train_second_models_and_slices_that_cross_the_architectures(launch, tmp_path):
    (tmp_path / "script.py").write_text(ON_TWO_CORES, "utf-8")
    process = launch([sys.executable, str(tmp_path / "script.py")])
    _, errors = process.communicate()
    assert process.returncode == 0, errors
