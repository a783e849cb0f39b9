"""Settings that follow the number of devices: formulas in `N`, and the size of a graph as the default."""

import math

import networkx as nx
import pandas as pd
import pytest
from testlib.commands import call, cells, one_line

import ddjax
from ddjax.cli import sweep
from ddjax.experiments import build

TINY = {"algorithm": "dsgd", "models": "linear", "rounds": 4, "eval_every": 2, "verbose": False}


@pytest.mark.parametrize(
    ("name", "formula", "value"),
    [
        ("examples_per_device", "100/N", 14),
        ("examples_per_device", "58000//N", 8285),
        ("learning_rate", "0.01*sqrt(N)", 0.01 * math.sqrt(7)),
        ("local_steps", "max(2,N/2)", 4),
        ("topology", "erdos_renyi:2*log(N)/N", f"erdos_renyi:{2 * math.log(7) / 7}"),
        ("topology", "watts_strogatz:N/2:1/N", f"watts_strogatz:4:{1 / 7}"),
        ("topology", "alternating:random_regular:N/7+1+ring", "alternating:random_regular:2+ring"),
    ],
)
def test_a_formula_names_the_same_run_as_its_number(name, formula, value):
    (with_number,) = cells("--algorithm=dsgd", "--devices=7", f"--{name}={value}")
    for flag in (f"--{name}={formula}", f"--grid={name}={formula}"):
        (run,) = cells("--algorithm=dsgd", "--devices=7", flag)
        assert (run.name, run.settings) == (with_number.name, with_number.settings)


def test_a_parameter_of_an_algorithm_takes_a_formula():
    (run,) = cells("--algorithm=student_distillation", "--devices=8", "--pull=1/N", "--fit_iterations=N+0.2")
    assert (run.settings.pull, run.settings.fit_iterations) == (0.125, 8)


@pytest.mark.second_tier("integration")
@pytest.mark.slow
def test_runs_have_the_bits_of_their_numbers_and_form_one_curve(tmp_path, capsys):
    """With 8 devices, the formula gives the other value of the list, and both curves have that point."""
    flags = [f"--{name}={value}" for name, value in TINY.items() if name != "verbose"]
    flags += ["--devices=4,8", "--examples_per_device=160/N,20", "--runs_at_once=1", f"--output_dir={tmp_path}"]
    assert sweep.main(["sweep", *flags]) == 0
    assert "--examples_per_device=160/N gives 40 with N = 4, 20 with N = 8" in capsys.readouterr().out
    results = pd.read_parquet(tmp_path / "results.parquet").query("round == 4")
    assert sorted(results["examples_per_device"]) == [20, 20, 20, 40]
    alone = ddjax.train(**TINY, devices=4, examples_per_device="160/N", host_devices=1).summary
    assert results.query("examples_per_device == 40")["loss"].item() == alone["loss"]
    table = ddjax.report(tmp_path).table(rows=["algorithm", "examples_per_device"])
    assert table.index.tolist() == ["D-SGD, examples per device = 160/N", "D-SGD, examples per device = 20"]
    assert table.iloc[0, 1] == table.iloc[1, 1]
    lines = ddjax.plot(tmp_path, x="examples_per_device", where={"examples_per_device": "160/N"}).axes[0].lines
    assert [line.get_xdata().tolist() for line in lines] == [[20, 40]]
    assert sweep.main(["sweep", *flags]) == 0
    assert "3 done already" in capsys.readouterr().out


@pytest.mark.second_tier("integration")
def test_selection_tunes_among_formulas():
    tuning = {"select": "accuracy_mean@validation", "validation_examples": 100, "select_megabytes": "inf"}
    rates = ["1e-9*N", "0.1*sqrt(N)"]
    results = ddjax.sweep(**TINY, **tuning, devices=[4, 16], learning_rate=rates, examples_per_device=["160/N", 10])
    assert results.groupby("devices")["learning_rate"].agg(set).tolist() == [{0.2}, {0.4}]
    assert ddjax.report(results).table(numbers=True)["seeds"].tolist() == [1, 1, 1, 1]


@pytest.mark.parametrize(
    ("flag", "words"),
    [
        ("--participation=10/N", "participation must"),
        ("--examples_per_device=1/N", "0 stands for all"),
        ("--learning_rate=1/(N-4)", "no finite number"),
        ("--learning_rate=N^2", "a formula has only N"),
        ("--learning_rate=N*L", "a formula has only N"),
        ("--topology=erdos_renyi:10/N", "P"),
    ],
)
def test_an_invalid_value_is_refused_with_its_formula_and_its_count(flag, words, tmp_path, capsys):
    flags = ["--algorithm=dsgd", flag, f"--output_dir={tmp_path / 'out'}"]
    for run in (lambda: call(*flags, "--devices=4"), lambda: sweep.main(["sweep", *flags, "--devices=4,16"])):
        assert run() == 2
        message = one_line(capsys)
        assert all(part in message for part in (flag[2:], words)), message
        assert "N = 4" in message or "devices=4" in message
        assert not (tmp_path / "out").exists()


def test_an_exclusion_may_name_a_formula_and_spares_its_invalid_values():
    flags = "--algorithm=fedavg", "--devices=4,20", "--participation=10/N,0.1"
    runs = cells(*flags, "--exclude=devices=4,participation=10/N")
    assert [(run.settings.devices, run.settings.participation) for run in runs] == [(4, 0.1), (20, 0.5), (20, 0.1)]


def test_a_graph_gives_the_default_number_of_devices(tmp_path):
    for size in (5, 7):
        nx.write_gml(nx.cycle_graph(size), tmp_path / f"{size}.gml")
    nx.write_edgelist(nx.path_graph(6), tmp_path / "6.txt", data=False)
    five, six, seven = f"graph:{tmp_path}/5.gml", f"edges:{tmp_path}/6.txt", f"graph:{tmp_path}/7.gml"

    def list_sizes(*flags):
        return [(run.settings.algorithm, run.settings.devices) for run in cells(*flags)]

    sizes = list_sizes("--algorithm=local,dsgd", f"--topology={five},{six},{seven}")
    assert sizes == [(name, size) for name in ("local", "dsgd") for size in (5, 6, 7)]
    assert list_sizes("--algorithm=dsgd", f"--topology={six},ring") == [("dsgd", 6)] * 2
    settings = build(algorithm="dsgd", models=["linear", "linear"], topology=five, examples_per_device="50/N").settings
    assert (settings.devices, settings.examples_per_device) == (5, 10)
    with pytest.raises(ddjax.InputError, match="32"):
        build(algorithm="dsgd", topology=five, devices=32)


def test_a_resumed_run_computes_formulas_with_its_own_devices(tmp_path):
    ddjax.train(**TINY, devices=4, checkpoint_every=2, output_dir=tmp_path)
    assert ddjax.train(resume=True, rounds="24/N", output_dir=tmp_path, verbose=False).summary["rounds"] == 6
