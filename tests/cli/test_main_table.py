"""The table with which `ddjax sweep` ends."""

import re
import subprocess
import sys

import pandas as pd
import pytest
from testlib.commands import sweep as call

import ddjax
from ddjax.cli import sweep

pytestmark = pytest.mark.usefixtures("reused_programs")

FLAGS = ["--algorithm=local,dsgd", "--models=linear", "--devices=4", "--rounds=4", "--eval_every=2", "--seeds=2"]


@pytest.fixture(autouse=True)
def _screen(monkeypatch):
    monkeypatch.setenv("COLUMNS", "80")
    monkeypatch.setenv("LINES", "24")


@pytest.fixture(scope="module")
def folder(tmp_path_factory, reused_programs):
    path = tmp_path_factory.mktemp("table") / "sweep"
    assert call(*FLAGS, f"--output_dir={path}") == 0
    return path


def print_ending(capsys, *flags):
    """What a sweep prints after the line that names its folder."""
    assert call(*FLAGS, *flags) == 0
    return capsys.readouterr().out.partition("plots the results\n")[2]


@pytest.mark.second_tier("integration")
def test_a_sweep_ends_with_the_main_table_of_its_report(folder, capsys):
    table, caption = print_ending(capsys, f"--output_dir={folder}").strip("\n").split("\n\n")
    last = pd.read_csv(folder / "results.csv").query("round == 4")
    scores = (100 * last["accuracy_mean"]).groupby(last["algorithm"])
    cells = {name: f"{values.mean():.1f} ± {values.std():.1f}" for name, values in scores}
    rows = [re.split(r" {2,}", line) for line in table.splitlines()]
    assert rows == [["", "Test accuracy (%)"], ["Local training", cells["local"]], ["D-SGD", cells["dsgd"]]]
    assert ddjax.report(folder).table().attrs["caption"].startswith(" ".join(caption.split()))
    assert caption.startswith("Test accuracy (%) after the last round")
    assert "Bold" not in caption


@pytest.mark.second_tier("integration")
@pytest.mark.parametrize(("variable", "size"), [("COLUMNS", "30"), ("LINES", "4")])
def test_a_table_that_does_not_fit_the_screen_is_left_out(folder, capsys, monkeypatch, variable, size):
    monkeypatch.setenv(variable, size)
    assert not print_ending(capsys, f"--output_dir={folder}")


def test_a_table_that_would_be_slow_is_left_out(folder, capsys, monkeypatch):
    monkeypatch.setattr(sweep, "_MOST_ROWS", 11)
    assert not print_ending(capsys, f"--output_dir={folder}")


def test_a_sweep_succeeds_and_warns_if_its_table_fails(folder, capsys, monkeypatch):
    monkeypatch.setattr(sweep, "compare_runs", lambda *arguments: 1 / 0)
    assert call(*FLAGS, f"--output_dir={folder}") == 0
    assert "the table of results could not be made (ZeroDivisionError" in capsys.readouterr().err


@pytest.mark.second_tier("integration")
def test_only_the_last_shard_prints_the_table_and_it_has_all_runs(folder, capsys, tmp_path):
    url = f"--output_dir=memory://{tmp_path.name}/sweep"
    assert not print_ending(capsys, url, "--shard=0/2")
    whole = print_ending(capsys, f"--output_dir={folder}")
    assert print_ending(capsys, url, "--shard=1/2") == whole
    assert print_ending(capsys, url) == whole


@pytest.mark.second_tier("integration")
@pytest.mark.slow
def test_the_table_needs_no_library_that_is_slow_to_import():
    program = "import sys, ddjax.cli.sweep; print(*{'matplotlib', 'networkx', 'scipy.integrate'} & {*sys.modules})"
    assert subprocess.check_output([sys.executable, "-c", program], text=True) == "\n"
