"""A user's consensus rule in runs, sweeps and studies, and the callbacks that look at it."""

import dataclasses
import runpy

import jax.numpy as jnp
import numpy as np
import pandas as pd
import pytest
from testlib.commands import call
from testlib.manual import ROOT

import ddjax
from ddjax.algorithms import ALGORITHMS, CONSENSUS
from ddjax.algorithms.registry import MIXING, TRAINING
from ddjax.experiments import build
from ddjax.experiments.weaknesses import describe_weaknesses

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("sketched")]
TINY = {"models": "linear", "devices": 4, "rounds": 6, "reference_size": 24, "reference_batch_size": 8}
RUN = TINY | {"eval_every": 2, "host_devices": 1, "verbose": False}
RULE = """
import ddjax

@ddjax.consensus_rule(state="c")
def fading(s, net, decay=0.5):
    mine = net.predict()
    targets, _ = net.mix(mine + s.c, mine)
    net.train(targets, mask=s.seen)
    return dict(c=decay * (targets - mine))
"""


@pytest.fixture(autouse=True)
def own_registry(monkeypatch, tmp_path):
    monkeypatch.setattr(CONSENSUS, "_added", dict(CONSENSUS._added))
    monkeypatch.chdir(tmp_path)


def make_leaky():
    @ddjax.consensus_rule(state="c")
    def leaky(s, net, leak=0.0):
        mine = net.predict()
        targets = net.mix(mine + s.c)
        net.train(targets)
        return {"c": (1 - leak) * (targets - mine)}

    return leaky


@pytest.mark.second_tier("extensions")
def test_the_limits_of_a_rule_are_built_in_rules_with_their_bytes_and_times_and_an_edit_is_noticed():
    settings = RUN | {"clock": "phones", "compressor": "uint8", "leak": [0.0, 1.0], "output_dir": "out"}
    settings["draws_per_example"] = 0
    table = ddjax.sweep(**settings, consensus=["fresh_tracking", "neighbors", make_leaky()]).query("round == 6")
    values = table[["loss", "disagreement", "bytes_sent_total", "seconds_phones"]].to_numpy()
    np.testing.assert_allclose(values[:2], values[2:], rtol=1e-4)
    assert values[0, 1] != values[1, 1]

    @ddjax.consensus_rule(state="c")
    def leaky(s, net, leak=0.0):
        return {"c": leak * net.mix(net.train(s.c))}

    with pytest.raises(ddjax.InputError, match="leaky"):
        ddjax.sweep(**settings, consensus=["fresh_tracking", "neighbors", leaky])


@pytest.mark.second_tier("integration")
def test_an_included_rule_resumes_with_its_tables_and_mixers(tmp_path, capsys):
    (tmp_path / "rules.py").write_text(RULE, "utf-8")
    flags = [f"--{name}={value}" for name, value in TINY.items()]
    flags += ["--include=rules.py", "--consensus=fading", "--decay=0.9", "--mixing=choco", "--eval_every=3"]
    assert call(*flags, "--output_dir=whole") == 0
    assert "consensus  fading, decay 0.9" in capsys.readouterr().out
    assert call(*flags, "--rounds=3", "--checkpoint_every=3", "--output_dir=parts") == 0
    assert call("--resume", "--include=rules.py", "--rounds=6", "--output_dir=parts") == 0
    assert pd.read_csv("parts/metrics.csv")["loss"].equals(pd.read_csv("whole/metrics.csv")["loss"])


@pytest.mark.second_tier("integration")
def test_a_study_measures_the_targets_of_a_rule_and_keeps_the_uniform_start():
    @ddjax.consensus_rule(state=lambda uniform: {"estimates": uniform})
    def uniform_start(s, net, consensus_step_size):
        mine = net.train(s.estimates)
        return {"estimates": net.mix(s.estimates) + consensus_step_size * (mine - s.estimates)}

    curves = ddjax.convergence(consensus=["gradient", uniform_start], devices=4, learning_rate=0.01, rounds=20).curves
    builtin, own = np.split(curves["consensus_error"].to_numpy(), 2)
    np.testing.assert_allclose(own, builtin, rtol=1e-5, equal_nan=False)


@pytest.mark.second_tier("extensions")
def test_the_rule_with_which_the_manual_selects_the_uniform_start_equals_that_of_a_study():
    rule = runpy.run_path(str(ROOT / "benchmarks/uniform_start.py"))["uniform_start"]
    curves = ddjax.convergence(consensus=["gradient", rule], devices=4, learning_rate=0.01, rounds=20).curves
    builtin, own = np.split(curves["consensus_error"].to_numpy(), 2)
    np.testing.assert_allclose(own, builtin, rtol=1e-5, equal_nan=False)


class Diagnostic(ddjax.Callback):
    def on_evaluation(self, run):
        signs = np.asarray(run.experiment.problem.reference[:]).reshape(24, -1)[:, 0] > 0
        assert (run.reference_labels == signs).all()
        assert run.experiment.problem.reference_labels is None
        if run.evaluation.round:
            run.rows[-1]["mine"] = jnp.sum(run.tables["z"]) + run.evaluation.round


@pytest.mark.second_tier("extensions")
def test_a_callback_reads_tables_and_labels_and_its_column_is_stored():
    y = np.arange(120) % 2
    x = np.random.default_rng(0).normal(size=(120, 3)) + 40 * (y[:, None] - 0.5)
    settings = RUN | {"dataset": (x, y), "partition": "iid", "callbacks": [Diagnostic()]}
    expected = 4 * 24 + np.array([np.nan, 2, 4, 6])  # each estimate sums to 1
    ddjax.train(**settings | {"rounds": 4}, checkpoint_every=4, output_dir="run")
    run = ddjax.train(**settings, resume=True, output_dir="run")
    ddjax.sweep(**settings, output_dir="sweep")
    for table in run.metrics, pd.read_csv("run/metrics.csv"), pd.read_csv("sweep/results.csv"):
        np.testing.assert_allclose(table["mine"], expected, rtol=1e-5)
    assert run.summary["mine"] == pytest.approx(expected[-1])


@pytest.mark.second_tier("extensions")
def test_a_column_of_texts_is_not_stored_beside_a_column_of_numbers():
    class Annotate(ddjax.Callback):
        def on_evaluation(self, run):
            run.rows[-1] |= {"remark": "text", "mine": 1}

    with pytest.warns(UserWarning, match="'remark' is not stored"):
        ddjax.train(**RUN, callbacks=[Annotate()], output_dir="run")
    assert {"remark", "mine"} & {*pd.read_csv("run/metrics.csv")} == {"mine"}


@pytest.mark.parametrize(
    ("settings", "rule", "warns"),
    [
        ({"topology": "directed_ring"}, "gradient", False),
        ({"topology": "directed_exponential"}, "fresh_tracking", False),
        ({"augment": "flip"}, "tracking", False),
        ({"reference_known": 0.5}, "tracking", False),
        ({"topology": "directed_ring", "consensus": "tracking"}, "tracking", True),
    ],
)
def test_only_a_stable_rule_is_recommended(settings, rule, warns):
    experiment = build(**TINY | {"devices": 16}, **settings, recommended=True)
    assert experiment.settings.consensus == rule
    assert any("can oscillate" in text for text in describe_weaknesses(experiment)) == warns


@pytest.mark.second_tier("extensions")
def test_a_sweep_warns_of_an_algorithm_that_misses_its_divergence_and_its_limit():
    def copy(population, mixer, **settings):
        return ddjax.distillation(population, mixer, **settings)

    entry = dataclasses.replace(ALGORITHMS["distillation"], name="copy", build=copy, uses=(*TRAINING, *MIXING))
    with pytest.warns(UserWarning, match="copy does not get .*'divergence'.*give polyak_limit=1"):
        ddjax.sweep(**RUN | {"rounds": 0}, algorithm=["distillation", entry], divergence="kl")


def test_choco_gossip_without_compression_gets_the_consensus_step_size_of_its_graph():
    experiment = build(**TINY | {"devices": 16}, topology="torus", mixing="choco", compressor="identity")
    assert experiment.consensus_step_size == pytest.approx(0.75 * (1 - 3 / 5))  # the smallest eigenvalue is −3/5
