"""Check 3: neutral values, other spellings and batching change nothing, and a schedule reaches every optimizer."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from testlib.samples import sample
from testlib.tiny_runs import BASE, base_settings, distinct_algorithms
from testlib.variations import CHECKED, find_difference, is_used, try_build, vary

import ddjax
from ddjax.algorithms import ALGORITHMS, Variant, Weights, build_fedavg
from ddjax.algorithms.fedavg import FEDERATED
from ddjax.experiments import build
from ddjax.experiments.result_rows import metrics_row
from ddjax.learning.optimizers import OPTIMIZERS, infer_learning_rate
from ddjax.schedules import Schedule
from ddjax.simulation.batch_runner import iterate_batch

# Changes that must not change a run. A robust rule gives devices equal weights, so all devices hold equally much.
NEUTRAL = {
    "deadline": {"deadline": 1e6},
    "mixing": {"mixing": "trimmed_mean:0"},
    "compressor": {"compressor": "identity"},
    "update_clipping_norm": {"update_clipping_norm": 1e6},
    "server_optimizer": {"server_optimizer": "sgd"},
    "byzantine": {"byzantine": "flip:0"},
    "optimizer": {"optimizer": optax.sgd(BASE["learning_rate"]), "learning_rate": None},
    "micro_batch": {"micro_batch": 8},
    "device_chunk": {"device_chunk": 2},
}
# Algorithm and setting → why the value above is not neutral there.
EXCEPTIONS = {("dual_distillation", "mixing"): "its duals leak under every robust rule, which need not keep the mean"}
EXCEPTIONS["distillation", "mixing"] = "its consensus step precedes a robust rule, but follows the average"
EXCEPTIONS |= {(name, "compressor"): "it compresses by default" for name in ("ef21", "diana", "marina", "beer", "lead")}


def measure(experiment, evaluation=None):
    """Return the numbers in the last row of `metrics.csv`, without the wall-clock times."""
    row = metrics_row(experiment.record, evaluation or experiment.run()[-1])
    wall = ("seconds_train", "rounds_per_second", "staleness_mean", "staleness_max")
    return {name: float(value) for name, value in row.items() if value != "" and name not in wall}


def list_changed_columns(first, second):
    return [name for name in first if not np.isclose(first[name], second[name], rtol=2e-4, atol=1e-6)]


def build_base(algorithm, **context):
    """Return the keywords and the experiment of a run beside which the neutral values could matter."""
    base = base_settings(
        algorithm, local_steps=2 if is_used(base_settings(algorithm), "local_steps") else None, **context
    )
    base |= (
        {"topology": "complete"}
        if is_used(base | {"mixing": "trimmed_mean:0"}, "topology") and "topology" not in base
        else {}
    )
    base |= {"clock": "phones:1"} if is_used(base | {"clock": "phones:1"}, "clock") else {}
    return base, build(**base)


def find_faults(base, experiment, neutral=NEUTRAL):
    """Apply all neutral values that an algorithm accepts at once; only after a difference, try each of them."""
    changes = {name: change for name, change in neutral.items() if (base["algorithm"], name) not in EXCEPTIONS}
    accepted = {name: change for name, change in changes.items() if is_used(base | change, name)}
    together = try_build(base | {name: value for change in accepted.values() for name, value in change.items()})
    expected = measure(experiment)
    jointly = list_changed_columns(expected, measure(together)) if together else None
    if jointly == []:
        return {}
    runs = {name: run for name, change in accepted.items() if (run := try_build(base | change))}
    faults = {name: columns for name, run in runs.items() if (columns := list_changed_columns(expected, measure(run)))}
    return faults or ({"all together": jointly} if jointly else {})


@pytest.fixture(scope="module", params=sample(distinct_algorithms(), 1, slow=0, always=("qffl",)))
def base_run(request):
    return build_base(request.param)


def test_neutral_values_change_nothing(base_run):
    assert not find_faults(*base_run)


def test_each_run_of_a_batch_has_the_numbers_of_that_run_alone(base_run):
    base, first = base_run
    runs = first, build(**base | {"seed": 1, "learning_rate": 0.0625}, like=first.simulation)
    assert runs[1].simulation.traced is first.simulation.traced
    keys = [jax.random.key(run.settings.seed) for run in runs]
    simulations = [run.simulation for run in runs]
    last = dict(iterate_batch(simulations, keys, rounds=base["rounds"], eval_every=base["eval_every"]))
    alone = [*map(measure, runs)]
    assert list_changed_columns(*alone)
    for run, expected, (_, evaluation) in zip(runs, alone, last.values(), strict=True):
        assert not list_changed_columns(expected, measure(run, evaluation))


@pytest.mark.second_tier("training")
def test_the_check_finds_a_value_that_is_not_neutral():
    assert "loss" in find_faults(*build_base("fedavg"), {"compressor": {"compressor": "sign"}})["compressor"]


@pytest.mark.second_tier("training")
def test_the_check_finds_an_optimizer_that_keeps_the_initial_rate():
    def mine(population, rate):
        return build_fedavg(population, "mine", Variant(aggregate=lambda up: Weights(up.losses ** (100 * rate(0)))))

    ALGORITHMS.add(FEDERATED("mine", mine, settings={"rate": "learning_rate"}))
    assert depends_on_the_initial_rate("mine")


_CLIPPED = {"byzantine": "backdoor:0.25:50", "update_clipping_norm": 0.1}


@pytest.mark.second_tier("training")
def test_updates_are_clipped_before_a_robust_rule():
    assert not find_faults(*build_base("fedavg", **_CLIPPED), {"mixing": NEUTRAL["mixing"]})


# A schedule whose step size no longer depends on the initial one from round 2 on.
_FORGETFUL = Schedule(lambda initial, rounds: lambda t: jnp.where(t < 2, initial, 0.0625), False, 0.0)


def depends_on_the_initial_rate(algorithm):
    """Return whether a late round reads the learning rate of the first rounds."""
    keywords, key = base_settings(algorithm, learning_rate_schedule=_FORGETFUL), jax.random.key(0)
    simulation = build(**keywords).simulation
    other = simulation.with_problem(simulation.problem, simulation.hyperparameters | {"learning_rate": 0.25})
    start = simulation.init(key)._replace(round=jnp.int32(2))
    ends = [s.advance(key, jax.tree.map(jnp.copy, start), s.zeros(), 4)[0] for s in (simulation, other)]
    return not jax.tree.all(jax.tree.map(lambda a, b: np.array_equal(a, b, equal_nan=True), *ends))


SCHEDULED = [name for name in distinct_algorithms() if "learning_rate_schedule" in ALGORITHMS[name].names]


@pytest.mark.parametrize("algorithm", sample(SCHEDULED, 2, slow=3, always=("apfl",)))
def test_a_schedule_reaches_every_optimizer(algorithm):
    assert not depends_on_the_initial_rate(algorithm)


def register_copy(**hooks):
    """Register FedAvg as in the first example of docs/extending.md."""
    ALGORITHMS.add(FEDERATED("mine", lambda population: build_fedavg(population, "mine", Variant(**hooks))))


FEATURES = [name for name in CHECKED if name in {*ALGORITHMS["fedavg"].names, "clock", "epsilon", "delta", "audit"}]


@pytest.mark.parametrize("name", sample(FEATURES, 3, slow=7))
def test_a_users_copy_of_fedavg_has_its_programs(name):
    register_copy()
    _, keywords = vary("fedavg", name)
    theirs, mine = (try_build(keywords | {"algorithm": algorithm}) for algorithm in ("fedavg", "mine"))
    assert (mine and find_difference(theirs, mine)) == (theirs and "")


@pytest.mark.second_tier("training")
@pytest.mark.parametrize(
    "features",
    [
        {"participation": 0.5, "over_selection": 0.5, "compressor": "uint8", "server_optimizer": "adam"},
        {"participation": 0.75, "mixing": "median", "client_selection": "loss", "clock": "lan", **_CLIPPED},
        {"participation": 0.5, "client_epsilon": 8.0, "update_clipping_norm": 0.1, "seed": 0},
    ],
)
def test_a_hook_that_returns_the_weights_of_fedavg_changes_nothing(features):
    pytest.importorskip("dp_accounting")
    register_copy(aggregate=lambda uploads: Weights(uploads.weights))
    theirs, mine = (
        measure(build(**base_settings(name, partition="class_shares", **features))) for name in ("fedavg", "mine")
    )
    assert not list_changed_columns(theirs, mine)


def test_client_privacy_refuses_a_hook_that_changes_the_average():
    pytest.importorskip("dp_accounting")
    register_copy(aggregate=lambda uploads: Weights(uploads.losses))
    with pytest.raises(ddjax.InputError, match="changes the average, which the guarantee of client_epsilon"):
        build(**base_settings("mine", client_epsilon=8.0))


def test_an_algorithm_with_its_own_round_gets_only_the_settings_that_it_lists():
    def mine(population):
        inner = ddjax.fedavg(population)
        return inner._replace(round=lambda *arguments: inner.round(*arguments))

    ALGORITHMS.add(FEDERATED("mine", mine))
    assert build(**base_settings("mine", participation=0.5)).problem.network.participation == 0.5
    with pytest.raises(ddjax.InputError, match="--compressor is not used by mine"):
        build(**base_settings("mine", compressor="uint8"))


@pytest.mark.parametrize("build_optimizer", [optax.sgd, optax.adamw, optax.rmsprop, OPTIMIZERS["nesterov"].build])
def test_the_learning_rate_of_a_complete_optimizer_is_recovered(build_optimizer):
    rate = infer_learning_rate(build_optimizer(optax.linear_schedule(0.5, 0.1, 4)))
    assert [float(rate(count)) for count in (0, 2, 9)] == pytest.approx([0.5, 0.3, 0.1], rel=1e-4)
