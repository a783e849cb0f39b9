"""`net.gather`, two published methods that use it, and the reports of mistakes in rules."""

import runpy
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from testlib.small import CLASSES, DEVICES, close, compressor, make_learners, matrix_of, rounds, small_problem

import ddjax
from ddjax.algorithms.consensus.rule import make_rule
from ddjax.mixing import MIXERS
from ddjax.mixing.byzantine import adapt_to_soft_decisions, constant_attack, dissensus_attack, with_byzantine
from ddjax.networks import Faulty

KEY = jax.random.key(0)
SIZE = 20  # of the reference set
ROW = 4 * CLASSES
RECIPES = Path(__file__).parents[2] / "docs/recipes"
STAIRS = np.arange(SIZE)[:, None] <= np.arange(DEVICES)[:, None, None]  # device n sends n + 1 rows


def build(function, mixer=None, population=None, count=SIZE, **attributes):
    rule = make_rule(function, **attributes)
    arguments = population or make_learners(), mixer or ddjax.weighted_average()
    return ddjax.distillation(*arguments, reference_batch_size=count, consensus=rule)


def run(algorithm, problem, count=1):
    state, evaluations = ddjax.run(algorithm, problem, key=KEY, rounds=count, eval_every=count)
    return state, evaluations[-1].bytes


def keep_sums(send=None):
    def rule(s, net):
        mine = net.predict()
        theirs, weights = net.gather(jnp.where(True if send is None else send, mine, jnp.nan), mask=send)
        net.train(mine)
        return {"mine": mine, "weighted": (weights * theirs).sum(1), "plain": theirs.sum(1), "first": theirs[:, 0]}

    return {"function": rule, "state": "mine weighted plain first"}


@pytest.mark.second_tier("training")
def test_a_device_gets_its_own_rows_first_and_the_compressed_rows_of_its_neighbors():
    problem = small_problem("star")
    uint8 = compressor("uint8")
    state, sent = run(build(**keep_sums(STAIRS), mixer=ddjax.encoded(ddjax.weighted_average(), uint8)), problem)
    mine = np.asarray(state.tables["mine"])
    w = matrix_of(problem.network)
    decoded = np.zeros_like(mine)
    for m in range(DEVICES):
        decoded[m, : m + 1] = uint8.compress(None, mine[m, : m + 1])
    for n in range(DEVICES):
        inbox = np.where(np.arange(DEVICES)[:, None, None] == n, STAIRS * mine, decoded)
        close(state.tables["weighted"][n], np.tensordot(w[n], inbox, 1))
        close(state.tables["plain"][n], inbox[w[n] > 0].sum(0))
    close(state.tables["first"], STAIRS * mine)
    degrees = (w > 0).sum(0) - 1
    assert sent.sent == tuple(degrees * (CLASSES * np.arange(1, DEVICES + 1) + 8 + 3))  # the range, and 20 bits


def test_a_server_answers_without_the_rows_that_nobody_sent(problem):
    state, sent = run(build(**keep_sums(STAIRS), mixer=ddjax.server()), problem)
    close(state.tables["weighted"][3], (STAIRS * np.asarray(state.tables["mine"])).mean(0))
    assert sent.sent == tuple(ROW * np.arange(1, DEVICES + 1) + 3)
    assert sent.server == DEVICES * (DEVICES * ROW + 3)


def learn_from_mean(s, net):
    theirs, weights = net.gather(net.predict())
    total = weights.sum(1)
    net.train((weights * theirs).sum(1) / total, mask=total > 0)


@pytest.mark.second_tier("training")
@pytest.mark.slow
def test_the_mean_of_gathered_messages_is_the_rule_neighbors_under_faults(problem):
    problem = problem._replace(network=Faulty(problem.network, message_loss=0.3, participation=0.7))
    twin = ddjax.distillation(make_learners(), ddjax.weighted_average(), reference_batch_size=5, consensus="neighbors")
    (state, sent), (expected, expected_sent) = (run(one, problem, 5) for one in (build(learn_from_mean, count=5), twin))
    close(state.devices, expected.devices)
    assert sent == expected_sent


@pytest.mark.second_tier("training")
def test_a_device_that_misses_the_answer_of_a_server_learns_nothing_from_it(problem):
    problem = problem._replace(network=Faulty(problem.network, message_loss=1.0))

    def rule(s, net):
        net.train(net.gather(net.predict())[0][:, 0] + 1 / CLASSES)
        return {"c": s.c + 1}

    state, _ = run(build(rule, ddjax.server(), state="c"), problem)
    close(state.devices, run(ddjax.local(make_learners()), problem._replace(network=problem.network.inner))[0].devices)
    assert not state.tables["c"].any()


def test_a_server_weighs_only_the_uploads_that_have_arrived(problem):
    def rule(s, net):
        mine = net.predict()
        theirs, weights = net.gather(mine)
        net.train(mine)
        return {"mine": mine, "mean": (weights * theirs).sum(1), "answered": s.answered + 1}

    problem = problem._replace(network=Faulty(problem.network, message_loss=0.3))
    algorithm = build(rule, ddjax.server(), state="mine mean answered")
    tables = jax.tree.map(np.asarray, run(algorithm, problem)[0].tables)
    reached = tables["answered"][:, 0, 0] == 1
    assert 1 < reached.sum() < DEVICES
    for mean in tables["mean"][reached]:
        close(mean, tables["mine"][reached].mean(0))


BYZANTINE = jnp.arange(DEVICES) == 1


@pytest.mark.second_tier("training")
@pytest.mark.parametrize("operation", ["mix", "gather"])
def test_attackers_falsify_their_predictions_in_a_rule_that_sends_percentages(problem, operation):
    def rule(s, net):
        mine = net.predict()
        mean = net.mix(100 * mine) if operation == "mix" else jnp.multiply(*net.gather(100 * mine)).sum(1)
        net.train(mean / 100)
        return {"z": mean / 100}

    mixer = with_byzantine(ddjax.weighted_average(), adapt_to_soft_decisions(constant_attack(0.2), True), BYZANTINE)
    population = make_learners(optimizer=optax.sgd(0.0))
    state, _ = run(build(rule, mixer, population, state="z"), problem)
    told = np.array(population.predict(state.devices, problem.reference))
    told[1] = np.eye(CLASSES)[0]
    close(state.tables["z"][~BYZANTINE], np.tensordot(matrix_of(problem.network), told, 1)[~BYZANTINE])


def send_some(s, net):
    net.train(net.gather(net.predict(), mask=s.seen)[0][:, 0])


@pytest.mark.parametrize(
    ("function", "mixer", "message"),
    [
        (learn_from_mean, MIXERS["median"].build(), "would bypass the mixer median"),
        (learn_from_mean, ddjax.tree(), "would bypass the mixer tree"),
        (
            learn_from_mean,
            with_byzantine(ddjax.weighted_average(), dissensus_attack(0.2), BYZANTINE),
            "forges messages",
        ),
        (lambda s, net: net.gather(net.predict(), mask=net.predict()[..., :1]), None, "must hold Booleans"),
        (lambda s, net: net.gather(net.predict()[0]), None, "net.gather takes arrays whose shapes begin"),
    ],
)
def test_what_cannot_work_is_refused(problem, function, mixer, message):
    with pytest.raises(ddjax.InputError, match=message):
        ddjax.Simulation(build(function, mixer), problem)


@pytest.mark.second_tier("training")
def test_logits_data_and_a_parameter_named_data(problem):
    def rule(s, net):
        net.train(net.predict())
        return {"z": net.predict(logits=True)}

    def count_classes(uniform, data):
        counts = (jax.nn.one_hot(data.y, CLASSES) * data.mask[..., None]).sum(1)
        return {"z": uniform, "counts": jnp.broadcast_to(counts[:, None], uniform.shape)}

    population = make_learners(optimizer=optax.sgd(0.0))
    state, _ = run(build(rule, population=population, state=count_classes), problem)
    close(state.tables["z"], population.outputs(state.devices, problem.reference))
    for n, (rows, count) in enumerate(zip(problem.private_indices, problem.private_counts, strict=True)):
        assert state.tables["counts"][n, 0].tolist() == np.bincount(problem.y[rows[:count]], minlength=CLASSES).tolist()

    released = make_rule(lambda s, net, data: rule(s, net), state=lambda uniform, data: {"z": data * uniform})
    algorithm = ddjax.distillation(population, ddjax.server(), reference_batch_size=5, consensus=released, data=CLASSES)
    assert (algorithm.init(KEY, problem).tables["z"] == 1).all()


def test_a_rule_that_reads_data_gets_no_privacy_guarantee():
    @ddjax.consensus_rule(state=lambda uniform, data: {"z": uniform * data.y.mean()})
    def nosy(s, net):
        net.train(net.mix(s.z))
        return {}

    with pytest.raises(ddjax.InputError, match="voids differential privacy"):
        ddjax.train(models="linear", devices=4, consensus=nosy, epsilon=1.0, verbose=False)


@pytest.mark.parametrize(
    ("function", "fault"),
    [
        (lambda s, net: net.train(net.mix(net.predict(logits=True))), "softmax"),
        (lambda s, net: net.train(net.mix(net.predict() ** 2)), "division"),
        (lambda s, net: net.train(mine := net.predict(), mask=mine.max(-1, keepdims=True) - 0.5), "negative"),
        (lambda s, net: net.train(net.mix(net.predict()) / s.seen, mask=s.seen), ""),
    ],
)
def test_targets_that_are_no_probabilities_are_reported(problem, function, fault):
    report = build(lambda s, net: function(s, net) is None or None).rule.describe_invalid_targets(problem)
    assert fault in report
    assert bool(report) == bool(fault)


def test_a_nan_is_named_unless_it_is_masked(problem):
    def rule(s, net):
        targets = net.mix(net.predict()).at[:, 0].set(jnp.nan)
        net.train(targets, mask=(jnp.arange(SIZE)[:, None] > 0) | (s.round == 2))

    with pytest.raises(ddjax.DivergedError, match="NaN or infinite in round 3") as error:
        run(build(rule), problem, 5)
    assert "learning rate" not in str(error.value)


def test_top_classes_leaves_other_arrays_uncompressed(problem):
    def rule(s, net):
        net.train(net.mix(mine := net.predict(), mine[..., :1])[0])

    algorithm = build(rule, ddjax.encoded(ddjax.weighted_average(), compressor("top_classes:2")))
    assert [*algorithm.message_bytes(problem).peer.values()] == [SIZE * (2 * 5 + 4), SIZE * 4]


def record_recipe(name, problem, count, **parameters):
    """Run a recipe on all examples at a server; return its predictions, targets and masks in each round, and bytes."""
    recipe = runpy.run_path(str(RECIPES / f"{name}.py"))[f"{name}_targets"]

    def rule(s, net):
        predict = net.predict
        predictions = []
        net.predict = lambda: predictions.append(predict()) or predictions[-1]
        changes = recipe.function(s, net, **parameters)
        (lesson,) = net._lessons
        return changes | {"mine": predictions[0], "targets": lesson.targets, "mask": lesson.weights[..., None]}

    def start(uniform, data):
        tables = recipe.state(uniform, data, **parameters) if recipe.reads_data else recipe.state(uniform)
        return tables | dict.fromkeys(["mine", "targets", "mask"], 0.0)

    algorithm = build(rule, ddjax.server(), state=start)
    _, states = rounds(algorithm, problem, count + 1)
    tables = [jax.tree.map(np.asarray, state.tables) for state in states[1 : count + 1]]
    return tables, run(algorithm, problem, count)[1]


@pytest.mark.slow
def test_the_recipe_of_scarlet_is_a_numpy_loop(problem):
    tables, sent = record_recipe("scarlet", problem, 9, cache_duration=2)
    assert not tables[0]["mask"].any()
    cache = None
    requests = answers = 0
    for t, table in enumerate(tables[1:]):
        fresh = table["mine"].mean(0) ** 2
        fresh /= fresh.sum(-1, keepdims=True)
        requests += cache is None or cache["round"] + 2 <= t
        answers += cache is None or cache["round"] + 2 < t
        if cache is None:
            cache, expected = {"round": t, "label": fresh}, fresh
        elif t - cache["round"] <= 2:
            expected = cache["label"]
        else:
            cache, expected = None, fresh
        close(table["targets"], np.broadcast_to(expected, table["targets"].shape))
    assert (requests, answers) == (6, 4)
    assert sent.total == DEVICES * (requests + answers) * SIZE * ROW


@pytest.mark.slow
def test_the_recipe_of_selective_fd_is_a_numpy_loop(problem):
    tables, sent = record_recipe("selective_fd", problem, 2, kernel_width=1.0)
    reference = np.asarray(problem.reference, float).reshape(SIZE, -1)

    def kernel(x, y):
        return np.exp(-(np.linalg.norm(x[:, None] - y, axis=2) ** 2) / 2)

    knows = []
    for rows, count, key in zip(
        problem.private_indices, problem.private_counts, jax.random.split(KEY, DEVICES), strict=True
    ):
        x = np.asarray(problem.x[rows[:count]], float).reshape(count, -1)
        fitted, others = np.split(x, [max(int(0.05 * len(x)), 1)])
        auxiliary = np.asarray(
            jax.random.uniform(key, (250, x.shape[1]), minval=reference.min(), maxval=reference.max())
        )
        penalty = 250**-0.5
        right = -kernel(auxiliary, fitted).sum(1) / (250 * len(fitted) * penalty)
        alpha = (kernel(auxiliary, auxiliary) / 250 + penalty * np.eye(250)) @ right
        ratios = [kernel(u, auxiliary) @ alpha + kernel(u, fitted).mean(1) / penalty for u in (others, reference)]
        knows.append(ratios[1] > np.quantile(ratios[0], 0.25))
    knows = np.array(knows)
    is_known = knows.any(0)
    assert 0 < knows.mean() < 1
    for table in tables:
        np.testing.assert_array_equal(table["mask"][0, :, 0], is_known)
        expected = (knows[..., None] * table["mine"]).sum(0)[is_known] / knows.sum(0)[is_known, None]
        close(table["targets"][0, is_known], expected)
    assert sent.sent == tuple(2 * (knows.sum(1) * ROW + 3))
    assert sent.server == 2 * DEVICES * (is_known.sum() * ROW + 3)
