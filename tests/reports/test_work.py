"""Comparisons are refused, or state their work, if the rows did not all take the same steps on the same examples."""

import itertools
import re

import numpy as np
import pandas as pd
import pytest
from testlib.tiny_runs import base_settings

import ddjax
from ddjax.algorithms import ALGORITHMS
from ddjax.errors import InputError
from ddjax.experiments.construction.rules import Sources, decide
from ddjax.reports.read import read_results
from ddjax.reports.work import describe_work, measure_work
from ddjax.settings.equal_work import check_equal_work, select_work
from ddjax.settings.record import mark_given

SMALL = {"models": "linear", "devices": 4, "rounds": 6, "eval_every": 6, "verbose": False}


def tabulate(rows):
    """Make results in which later algorithms score clearly higher; a row has the name, the steps and the rounds."""
    records = [
        {
            "cell": f"{name} {seed}",
            "status": "done",
            "algorithm": name,
            "seed": seed,
            "devices": 8,
            "rounds": rounds,
            "round": round,
        }
        | {"accuracy_mean": (0.5 + 0.2 * place + 0.01 * seed * (1 + place)) * round / rounds}
        | {"bytes_sent_total": (9 - 4 * place) * 1e6 * round, "device_steps": 8 * steps * round}
        for place, (name, steps, rounds) in enumerate(rows)
        for seed in range(3)
        for round in (0, rounds)
    ]
    return pd.DataFrame(records)


def find_refusal(runs):
    try:
        check_equal_work(runs)
    except InputError as error:
        return str(error)
    return ""


def test_the_refusal_of_any_algorithms_does_not_depend_on_their_order():
    runs = {
        name: select_work(decide(Sources(mark_given({"algorithm": name}))).list_used().decisions)
        for name, entry in ALGORITHMS.own.items()
        if not any(not argument.optional for argument in entry.arguments)
    }
    for first, second in itertools.combinations(runs.values(), 2):
        assert find_refusal([first, second]) == find_refusal([second, first])
    trio = [runs[name] for name in ("scaffold", "fedprox", "extra")]
    (refusal,) = {find_refusal(order) for order in itertools.permutations(trio)}
    assert refusal.endswith("fedprox has --local_steps=5, unlike extra; give --local_steps=1 for all of them")


@pytest.mark.second_tier("integration")
def test_the_flag_of_the_refusal_gives_a_method_and_scaffold_equal_steps():
    with pytest.raises(InputError, match="give local_steps=1"):
        ddjax.sweep(**SMALL, algorithm=["scaffnew", "scaffold"])
    results = ddjax.sweep(**SMALL, algorithm=["scaffnew", "scaffold"], local_steps=1)
    assert [*results.query("round == 6")["device_steps"]] == [24, 24]
    assert "Compared with" not in ddjax.report(results).markdown()


@pytest.mark.second_tier("integration")
def test_a_caption_has_the_ratios_of_the_counted_steps_and_examples():
    @ddjax.method
    def full_descent(s, net, step_size):
        return {"x": net.mix(s.x - step_size * net.full_grad(s.x))}

    algorithms = ["fedasync", "fedavg", "centralized", full_descent]
    results = ddjax.sweep(**SMALL, algorithm=algorithms, examples_per_device=48, batch_size=8, local_steps=1)
    expected = "Compared with FedAvg, per device and round, FedAsync took 1/4 times the steps; "
    expected += "Full descent took 6 times the examples."
    report = ddjax.report(results)
    for caption in report.table().attrs["caption"], report.figure().caption, ddjax.plot(results).caption:
        assert expected.lower() in caption.lower().replace("_", " ")


@pytest.mark.parametrize("order", [1, -1])
def test_more_steps_per_round_win_no_bold_type_except_in_traffic(order):
    results = tabulate([("fedavg", 1, 10), ("fedrep", 11, 10)]).sort_values(
        "algorithm", ascending=order > 0, kind="stable"
    )
    report = ddjax.report(results)
    assert "Compared with FedAvg, per device and round, FedRep took 11 times the steps." in report.markdown()
    assert not report.table(numbers=True)["best"].any()
    assert report.table(metric="bytes", numbers=True).query("best")["row"].tolist() == ["FedRep"]


@pytest.mark.parametrize("second", [("fedrep", 1, 10), ("fedrep", 5, 2)])
def test_equal_work_in_all_keeps_the_bold_type(second):
    numbers = ddjax.report(tabulate([("fedavg", 1, 10), second])).table(columns=[], numbers=True)
    assert [row.partition(",")[0] for row in numbers.query("best")["row"]] == ["FedRep"]


@pytest.mark.second_tier("integration")
def test_a_study_states_the_steps_that_the_user_asked_for():
    study = ddjax.convergence(
        algorithm=["scaffold", "extra"],
        local_steps=5,
        dataset="quadratic",
        learning_rate=0.05,
        rounds=20,
        verbose=False,
    )
    counts = study.curves.query("round == 20").groupby("algorithm")["gradient_evaluations"].mean()
    for text in str(study), study.latex(), study.figure().caption, ddjax.plot(study).caption:
        ratio = re.search(r"SCAFFOLD[^;.]* took (\S+) times the steps", text)[1]
        np.testing.assert_allclose(float(ratio), counts["scaffold"] / counts["extra"], rtol=0.05)


@pytest.mark.second_tier("exhaustive")
def test_any_two_algorithms_get_a_statement_if_and_only_if_their_counted_steps_or_examples_differ():
    runs = {name: ddjax.train(**base_settings(name), verbose=False) for name in ALGORITHMS.own}
    works, counts = {}, {}
    for name, run in runs.items():
        (works[name],) = measure_work(read_results([run])).to_dict("records")
        steps = run.summary["device_steps"] / run.summary["rounds"]
        examples = steps * (run.summary["examples_per_step"] or 0) / run.summary["devices"]
        counts[name] = np.array([steps if name == "centralized" else steps / run.summary["devices"], examples])
    for pair in itertools.permutations(runs, 2):
        first, second = (counts[name] for name in pair)
        work = pd.DataFrame([works[name] for name in pair], [*pair]).dropna(subset="steps")
        is_unequal = first.all() and second.all() and (np.maximum(first / second, second / first) > 1.1).any()
        assert bool(describe_work([work])) == is_unequal, pair
