"""What holds for the record of every algorithm's settings, whichever way its run is requested."""

import collections
import dataclasses

import numpy as np
import pytest
from testlib.commands import call
from testlib.records import decide_record
from testlib.samples import sample
from testlib.tiny_runs import base_settings

import ddjax
from ddjax.algorithms import ALGORITHMS
from ddjax.api import run_function
from ddjax.api.translation import read_keywords
from ddjax.backend.memo import Memo, share_results
from ddjax.experiments import Settings, build
from ddjax.experiments.construction import experiment, rules
from ddjax.runs import single_run
from ddjax.settings.record import DEFAULTS, REQUESTED, Origin
from ddjax.sweeps.course import plan_from_command_line
from ddjax.sweeps.plan import SweepSettings

ALL = [*ALGORITHMS.own]
# Each makes further rules apply, in the algorithms that take it.
CONTEXTS = {}, {"recommended": True}, {"compressor": "sign"}, {"models": "embedding_bag"}, {"augment": "flip"}


@pytest.fixture(autouse=True)
def _shared_data():
    with share_results(Memo(2**30)):
        yield


def list_requests(algorithm):
    """Yield requests that leave as many settings as possible to ddjax."""
    used = decide_record(algorithm=algorithm).used
    return ({"algorithm": algorithm, **context} for context in CONTEXTS if context.keys() <= used)


def leave_open(algorithm, **changes):
    """Return the keywords of a tiny run, without the values that ddjax can derive."""
    keywords = base_settings(algorithm, **changes)
    return {name: value for name, value in keywords.items() if name not in ("learning_rate", "reference_size")}


@pytest.mark.parametrize("algorithm", sample(ALL, quick=2, slow=6))
def test_giving_one_value_that_a_run_has_anyway_changes_no_other(algorithm):
    for request in list_requests(algorithm):
        expected = dict(decide_record(**request).list_used())
        for name in expected.keys() - {"distillation_weight"}:
            assert dict(decide_record(**request | {name: expected[name]}).list_used()) == expected, (request, name)


@pytest.mark.parametrize("algorithm", sample(ALL, quick=3, slow=6))
def test_no_rule_changes_a_given_value(algorithm):
    for request in list_requests(algorithm):
        for name, (_, origin, _) in decide_record(**request).list_used().decisions.items():
            if origin in (Origin.RECOMMENDED, Origin.PREFERRED) and name != "mixing" and name in DEFAULTS:
                value = DEFAULTS[name] or ("uint8" if name == "compressor" else 2)
                assert getattr(decide_record(**request | {name: value}), name) == value, (request, name)


def test_a_given_distillation_weight_is_constant():
    default = decide_record()
    assert (default.polyak_limit, decide_record(distillation_weight=default.distillation_weight).polyak_limit) == (1, 0)


CASES = [(algorithm, {}) for algorithm in ALL]
SPECIAL = [
    ("dsgd", {"compressor": "sign"}),
    ("distillation", {"mixing": "choco", "topology": "torus", "devices": 16, "examples_per_device": 8}),
    ("distillation", {"mixing": "choco", "parameters_every": 2}),
    ("distillation", {"dataset": "synthetic_regression"}),
    ("fedavg", {"optimizer": "adamw", "participation": 0.5, "deadline": 1.0}),
]


@pytest.mark.second_tier("exhaustive")
@pytest.mark.parametrize(("algorithm", "changes"), sample(CASES + SPECIAL, quick=1, slow=3, always=SPECIAL))
def test_giving_the_derived_values_repeats_a_run_exactly(algorithm, changes):
    keywords = leave_open(algorithm, **changes)
    first = build(**keywords)
    used = first.settings
    for name, decision in used.decisions.items():
        follows_first_mixer = name in ("compressor", "choco_step_size") and "parameters_every" in changes
        if decision.origin is Origin.DERIVED and not follows_first_mixer:
            assert dict(build(**keywords | {name: decision.value}).settings) == dict(used), name
    second = build(**used)
    assert dict(second.settings) == dict(used)
    last, repeated = first.run()[-1], second.run()[-1]
    np.testing.assert_array_equal(last.score, repeated.score)
    np.testing.assert_equal((last.loss, last.bytes.total), (repeated.loss, repeated.bytes.total))  # NaN without steps


@pytest.mark.parametrize("algorithm", sample(ALL, quick=3, slow=6))
def test_a_copy_equals_a_new_request(algorithm):
    for request in list_requests(algorithm):
        for changes in ({"seed": 0}, {"devices": 9, "topology": "torus"}, {"algorithm": "fedprox"}, {"rounds": None}):
            copy = dataclasses.replace(Settings(**request), **changes)
            assert copy == Settings(**request | changes)
            assert decide_record(**copy.list_keywords()).decisions == decide_record(**request | changes).decisions


class Decided(BaseException):
    """Ends a route where it would build its experiment."""


def stop(settings, *arguments, **options):
    raise Decided(settings)


@pytest.mark.parametrize("algorithm", sample(ALL, quick=3, slow=6))
def test_all_routes_give_the_same_record(algorithm, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    for module in (single_run, run_function, experiment):
        monkeypatch.setattr(module, "build_experiment", stop)
    routes = [
        build,
        lambda **keywords: build(Settings(**keywords)),
        ddjax.make_run_function,
        lambda **keywords: ddjax.train(**keywords, verbose=False),
        lambda **keywords: call(*(f"--{name}={value}" for name, value in keywords.items())),
    ]
    for keywords in list_requests(algorithm):
        keywords["seed"] = 0
        request = read_keywords(keywords, sweeping=True)
        (run,) = plan_from_command_line(request, request.take(SweepSettings), print)
        for route in routes:
            with pytest.raises(Decided) as stopped:
                route(**keywords)
            assert stopped.value.args[0].list_used().decisions == run.settings.list_used().decisions, (keywords, route)


def test_a_run_evaluates_each_rule_once(monkeypatch):
    calls = collections.Counter()

    def count(number, rule):
        return lambda *arguments: calls.update([number]) or rule(*arguments)

    counted = [(stage, count(number, rule)) for number, (stage, rule) in enumerate(rules.RULES)]
    monkeypatch.setattr(rules, "RULES", counted)
    ddjax.train(**leave_open("distillation"), verbose=False)
    assert calls == dict.fromkeys(range(len(counted)), 1)


def test_a_record_says_where_each_value_comes_from(tmp_path):
    (tmp_path / "my.flags").write_text("--compressor=sign\n--batch_size=N\n", "utf-8")
    keywords = leave_open("dsgd", flagfile=tmp_path / "my.flags", output_dir=tmp_path / "run")
    run = ddjax.train(**keywords, verbose=False)
    origins = {"devices": "given", "compressor": "flag file", "batch_size": "formula", "mixing": "preferred"}
    origins |= {"learning_rate": "derived", "optimizer": "default"}
    assert {name: run.settings.decisions[name].origin for name in origins} == origins
    assert (run.settings.batch_size, run.settings.mixing, run.settings.learning_rate) == (4, "choco", 0.05)
    assert "consensus" not in run.settings
    for name, (_, origin, reason) in run.settings.decisions.items():
        assert bool(reason) == (origin not in (*REQUESTED, Origin.DEFAULT)), name
    assert ddjax.load_run(tmp_path / "run").settings.decisions == run.settings.decisions


def test_the_noise_of_a_request_is_secret_unless_it_has_a_seed():
    request = Settings(**base_settings("local", epsilon=1))
    assert build(request).secret != build(request).secret
    assert build(dataclasses.replace(request, seed=0)).secret is None


def sweep(tmp_path, **keywords):
    results = ddjax.sweep(**keywords, models="linear", rounds=2, seeds=2, output_dir=tmp_path / "sweep", verbose=False)
    runs = [ddjax.load_run(folder) for folder in sorted(tmp_path.glob("sweep/cells/*"))]
    return results, runs


@pytest.mark.second_tier("exhaustive")
@pytest.mark.slow
@pytest.mark.parametrize(
    "keywords",
    [
        {"topology": ["ring", "torus", "erdos_renyi:0.4"], "devices": 16},
        {"algorithm": ["dsgd", "choco", "fedadam"], "devices": 4},
        {"algorithm": "dsgd", "optimizer": ["sgd", "adamw"], "devices": 4},
        {"dataset": "synthetic_regression", "learning_rate": [0, 0.001], "devices": 4},
    ],
)
def test_tables_show_the_values_that_ran_and_name_every_difference(keywords, tmp_path):
    results, runs = sweep(tmp_path, **keywords)
    rows = results.drop_duplicates("cell").set_index("cell")
    values = collections.defaultdict(set)
    for run in runs:
        for name in run.settings.keys() & {*rows}:
            assert rows.at[run.path.name, name] == run.settings[name], name
            values[name].add(run.settings[name])
    differing = {name for name in values if len(values[name]) > 1} - {"seed"}
    (axis,) = (name for name, value in keywords.items() if isinstance(value, list))
    for source in (tmp_path / "sweep", results):
        table = ddjax.report(source).table()
        assert table.shape[0] * table.shape[1] == len(keywords[axis])  # derived values do not divide the seeds
        for name in differing - {axis}:
            assert name.replace("_", " ") in table.to_string() + table.attrs["caption"]
