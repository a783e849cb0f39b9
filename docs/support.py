"""The table of reference/support.md, which says what each algorithm supports.

Each algorithm of the registry is built and checked with the settings of each column, so the table shows what a run
accepts. Nothing is trained. The data, and what each algorithm needs, come from `tests/testlib/tiny_runs.py`.
"""

import functools

import dp_accounting  # noqa: F401  # without it, every algorithm would seem to refuse DP-SGD
import jax
from testlib.tiny_runs import BASE, NEEDS

import ddjax
from ddjax.algorithms import ALGORITHMS
from ddjax.experiments.construction import factory, inputs
from ddjax.experiments.construction.rules import Sources, decide
from ddjax.learning import calibrate_dp_noise
from ddjax.networks import Faulty
from ddjax.settings.checks import check_settings
from ddjax.settings.record import mark_given
from ddjax.simulation.faults import with_faults

COLUMNS = {
    "different architectures": {"models": "mlp_4:2+mlp_8_4:2"},
    "compression": {"compressor": "bits:8"},
    "partial participation": {"participation": 0.5},
    "lost messages": {"message_loss": 0.1},
    "attacks": {"byzantine": "flip:0.25"},
    "robust aggregation": {"mixing": "median"},
    "DP-SGD": {"epsilon": 8.0},
    "simulated time": {"clock": "lan"},
}
USUAL = {"devices": 4, "models": "mlp_4", "rounds": 500, "learning_rate": 0.05, "dataset": BASE["dataset"]}


@functools.cache
def make_problem(dataset):
    """Return the examples of four devices, and the number of outputs."""
    data = ddjax.load_dataset(dataset, devices=4, train=400)
    return ddjax.make_problem(data, ddjax.build_topology("ring", 4).network), data.outputs


def check_run(algorithm, changes):
    """Raise `InputError` if a run of the algorithm would refuse these settings."""
    values = {"algorithm": algorithm} | USUAL | NEEDS.get(algorithm, {}) | changes
    settings = check_settings(decide(Sources(mark_given(values))))
    values = factory.collect_hyperparameters(settings)
    mixer = factory.build_mixer(settings.entry.mixes, settings, values)
    topology = factory.build_run_topology(settings, mixer)
    values["consensus_step_size"] = 0.1
    problem, outputs = make_problem(settings.dataset)
    problem, groups = problem._replace(network=topology.network), inputs.device_groups(settings)
    if "pooled" in settings.entry.traits:
        if len(groups) > 1:
            raise ddjax.InputError(f"{algorithm} trains one model")
        problem, groups = ddjax.data.pool(problem), [groups[0]._replace(size=1)]
    built = factory.build_algorithm(settings, problem, outputs, groups, values)
    if settings.epsilon:
        problem = calibrate_dp_noise(problem, built.extras["population"], rounds=1, epsilon=settings.epsilon)
    (with_faults(built) if isinstance(problem.network, Faulty) else built).check(problem)
    if settings.epsilon:  # a learner refuses a further term in its loss only when a step is traced
        key = jax.random.key(0)
        jax.eval_shape(built.round, key, jax.eval_shape(built.init, key, problem), problem)


def is_supported(algorithm, changes):
    try:
        check_run(algorithm, changes)
    except ddjax.InputError:
        return False
    return True


def format_marks(algorithm):
    """Return the cells of the table that mark the features of an algorithm."""
    check_run(algorithm, {})  # otherwise, a row without marks would say nothing
    marks = ["✓" if is_supported(algorithm, changes) else "" for changes in COLUMNS.values()]
    return " ".join(f"| {' | '.join(marks)} |".split())


def support_table():
    """Return the table in Markdown, with the algorithms that support the most features first."""
    groups = {}
    for algorithm in sorted(ALGORITHMS.own):
        groups.setdefault(format_marks(algorithm), []).append(f"`{algorithm}`")
    rows = [f"| {', '.join(groups[marks])} {marks}" for marks in sorted(groups, key=lambda marks: -marks.count("✓"))]
    header = [f"| `--algorithm` | {' | '.join(COLUMNS)} |", "|---|" + ":-:|" * len(COLUMNS)]
    return "\n".join([*header, *rows])
