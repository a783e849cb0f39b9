"""`net.distill`, `net.answer` and whole numbers in consensus rules."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from testlib.records import plain_record
from testlib.small import CLASSES, DEVICES, close, compressor, make_learners, small_problem

import ddjax
from ddjax.algorithms import CONSENSUS
from ddjax.algorithms.consensus.rule import make_rule
from ddjax.experiments import build
from ddjax.experiments.weaknesses import describe_weaknesses
from ddjax.networks import Faulty
from ddjax.settings.checks import check_settings

SIZE = 20  # of the reference set
# One minibatch holds all examples of a round, so their order does not matter.
RUN = {"models": "linear", "devices": 4, "rounds": 4, "local_steps": 3, "batch_size": 32, "reference_batch_size": 32}
RUN |= {"learning_rate": 0.2, "eval_every": 4, "host_devices": 1}


@pytest.fixture(autouse=True)
def own_registry(monkeypatch):
    monkeypatch.setattr(CONSENSUS, "_added", dict(CONSENSUS._added))


def sharpened(s, net, sharpness=0.1):
    net.train()
    net.distill(jax.nn.softmax(net.mix(net.predict()) / sharpness), epochs=3)


def digesting(s, net):
    net.distill(net.mix(net.predict(logits=True)), lambda f, z: jnp.abs(f - z).mean(-1), epochs=3)
    net.train()


def run(function, mixer=None, problem=None, population=None, rounds=1, **attributes):
    rule = make_rule(function, **attributes)
    arguments = population or make_learners(), mixer or ddjax.server()
    algorithm = ddjax.distillation(*arguments, reference_batch_size=SIZE, consensus=rule)
    problem = problem or small_problem()
    state, evaluations = ddjax.run(algorithm, problem, key=jax.random.key(0), rounds=rounds, eval_every=rounds)
    return state, evaluations[-1].bytes


@pytest.mark.second_tier("integration")
@pytest.mark.slow
@pytest.mark.parametrize(
    ("function", "algorithm", "settings"),
    [
        (sharpened, "ds_fl", {"clock": "phones:1", "message_loss": 0.3}),
        (digesting, "fedmd", {"clock": "phones:1", "learning_rate_schedule": "cosine"}),
        pytest.param(sharpened, "ds_fl", {"epsilon": 8.0, "seed": 0}, marks=pytest.mark.second_tier("integration")),
    ],
)
def test_a_rule_equals_the_built_in_algorithm_in_every_column(function, algorithm, settings):
    settings = RUN | settings | {"verbose": False}
    got = ddjax.train(**settings, consensus=ddjax.consensus_rule(function), mixing="server")
    sharpening = {"sharpening_temperature": 0.1} if algorithm == "ds_fl" else {}
    expected = ddjax.train(**settings, algorithm=algorithm, distillation_epochs=3, **sharpening)
    close(got.variables(3), expected.variables(3))
    numbers = [table.select_dtypes("number").iloc[:, :-2] for table in (got.metrics, expected.metrics)]
    assert "distillation_loss" in numbers[0]
    np.testing.assert_allclose(*numbers, rtol=1e-3, atol=1e-6)


@pytest.mark.second_tier("training")
@pytest.mark.slow
def test_a_masked_phase_is_a_step_on_the_weighted_mean_loss():
    weights = np.float32(np.random.default_rng(0).random((DEVICES, SIZE, 1)) * (np.arange(DEVICES) > 0)[:, None, None])
    targets = jax.nn.one_hot(np.arange(SIZE) % CLASSES, CLASSES)
    problem = small_problem()
    population = make_learners(optimizer=optax.sgd(0.5), batch_size=SIZE)

    def rule(s, net):
        net.train()
        net.distill(jnp.where(weights > 0, targets, jnp.nan), mask=weights)

    before = run(lambda s, net: net.train(), population=population)[0].devices[0].params
    after = run(rule, population=population)[0].devices[0].params

    def loss(params, weights):
        logits = population.groups[0].learner.outputs(params, problem.reference[:])
        return optax.softmax_cross_entropy(logits, targets) @ weights / jnp.maximum(weights.sum(), 1)

    close(after, optax.tree.add_scale(before, -0.5, jax.vmap(jax.grad(loss))(before, weights[..., 0])))


@pytest.mark.second_tier("training")
@pytest.mark.slow
def test_the_local_steps_do_not_reuse_a_forward_pass_from_before_a_phase():
    def rule(s, net, predicts_again=False):
        targets = net.mix(net.predict())
        net.distill(targets**2)
        if predicts_again:
            net.predict()
        net.train(targets)

    close(run(rule)[0].devices, run(lambda s, net: rule(s, net, True))[0].devices)


@pytest.mark.parametrize(
    ("function", "used"),
    [
        (sharpened, {"temperature"}),
        (digesting, set()),
        (lambda s, net: net.train(net.predict()), {"temperature", "distillation_weight", "divergence", "polyak_limit"}),
    ],
)
def test_the_settings_of_the_joint_loss_are_not_used_without_it(function, used):
    function.__name__ = function.__name__.strip("<>")
    settings = check_settings(plain_record(consensus=ddjax.consensus_rule(function), distillation_weight=3.0))
    assert settings.used & {"temperature", "distillation_weight", "divergence", "polyak_limit"} == used


def test_the_default_of_a_parameter_can_decide_what_a_rule_calls():
    def repeats(s, net, passes=2):
        net.train()
        net.distill(net.mix(net.predict()), epochs=passes)

    rule = ddjax.consensus_rule(repeats)
    assert "polyak_limit" not in check_settings(plain_record(consensus=rule)).used
    assert "polyak_limit" not in build(**RUN, consensus=rule).settings


def test_a_rule_without_targets_gets_no_warning_that_they_lag():
    def alone(s, net):
        net.train()

    experiment = build(**RUN, consensus=ddjax.consensus_rule(alone))
    assert not any("lag far behind" in text for text in describe_weaknesses(experiment))


def vote(s, net):
    mine = net.predict().argmax(-1, keepdims=True)
    votes, weights = net.gather(mine.astype(jnp.uint8))
    shares = net.answer((weights * jax.nn.one_hot(votes[..., 0], CLASSES)).sum(1))
    net.train(shares)
    return {"mine": mine, "shares": shares}


@pytest.mark.slow
@pytest.mark.parametrize(("spec", "answer"), [("", 4 * CLASSES * SIZE), ("bits:2", CLASSES * SIZE + 8)])
def test_votes_stay_exact_and_only_the_stated_answer_is_charged(spec, answer):
    state, sent = run(vote, ddjax.server(compressor(spec) if spec else None), state="mine shares")
    expected = np.eye(CLASSES)[np.int32(state.tables["mine"][..., 0])].mean(0)
    np.testing.assert_allclose(state.tables["shares"], DEVICES * [expected], atol=1 / 255)
    assert (sent.sent, sent.server) == (DEVICES * (SIZE,), DEVICES * answer)


@pytest.mark.second_tier("training")
@pytest.mark.slow
def test_a_device_that_misses_the_answer_keeps_its_tables_and_does_not_distil():
    def rule(s, net):
        net.train()
        net.distill(net.answer(jnp.eye(CLASSES)[None, np.zeros(SIZE, int)]))
        return {"heard": 1.0}

    problem = small_problem()
    problem = problem._replace(network=Faulty(problem.network, message_loss=0.5))
    state, _ = run(rule, problem=problem, state="heard")
    alone, _ = run(lambda s, net: net.train())
    has_heard = np.asarray(state.tables["heard"][:, 0, 0]) == 1
    kernels = (jax.tree.leaves(each.devices[0].params)[-1] for each in (state, alone))
    assert 0 < has_heard.sum() < DEVICES
    np.testing.assert_array_equal(np.abs(np.subtract(*kernels)).max((1, 2)) > 1e-6, has_heard)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mixer", "per_device", "server"),
    [(ddjax.encoded(ddjax.weighted_average(), compressor("sign")), 2 * 2, 0), (ddjax.server(compressor("sign")), 2, 4)],
)
def test_whole_numbers_are_mixed_without_compression_and_cost_their_type(mixer, per_device, server):
    def rule(s, net):
        net.train()
        return {"mean": net.mix(jnp.broadcast_to(jnp.arange(SIZE, dtype=jnp.int16)[:, None], (DEVICES, SIZE, 1)))}

    state, sent = run(rule, mixer, state="mean")
    close(state.tables["mean"][..., 0], DEVICES * [np.arange(SIZE)] * np.ones(1))
    assert (sent.sent, sent.server) == (DEVICES * (SIZE * per_device,), DEVICES * SIZE * server)


@pytest.mark.slow
def test_an_infinite_weight_is_named():
    with pytest.raises(ddjax.DivergedError, match="weight that is NaN or infinite in round 2"):
        run(lambda s, net: net.train(net.predict(), jnp.where(s.round > 0, jnp.inf, 1)) is None or None, rounds=3)


def late_logits(s, net):
    net.train(net.mix(net.predict(logits=True)), mask=s.round >= 700)


def rare_logits(s, net):
    net.train()
    net.distill(net.mix(net.predict(logits=True)), mask=s.round % 10 == 0)


def ties(s, net):
    mean = net.mix(jax.nn.one_hot(net.predict().argmax(-1), 10))
    net.train(mean == mean.max(-1, keepdims=True))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("function", "warns"), [(late_logits, True), (rare_logits, True), (ties, False), (digesting, False)]
)
def test_targets_are_checked_whenever_they_teach_as_probabilities(function, warns):
    experiment = build(**RUN | {"rounds": 1000}, consensus=ddjax.consensus_rule(function))
    assert any("no probabilities" in text for text in describe_weaknesses(experiment)) == warns


def unpacks_uploads(s, net):
    (uploads,), _ = net.gather(net.predict())
    net.train(uploads.mean(0))


def sums_the_loss(s, net):
    net.distill(net.predict(), optax.l2_loss)
    net.train()


@pytest.mark.parametrize(
    ("function", "settings", "message"),
    [
        (unpacks_uploads, {}, "written for a server; set --mixing=server"),
        (vote, {}, "written for a server; set --mixing=server"),
        (sums_the_loss, {}, "one number per example"),
        (sharpened, {"proxy": "linear"}, "does not work with --proxy"),
        (sharpened, {"polyak_limit": 1.0}, "polyak_limit is not used by .*consensus=.?sharpened"),
    ],
)
def test_mistakes_get_one_line(function, settings, message):
    with pytest.raises(ddjax.InputError, match=message):
        build(**RUN | settings, consensus=ddjax.consensus_rule(function))
