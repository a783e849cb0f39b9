"""Settings that users add: each behaves like a built-in setting, even `pull`, which the student has too."""

import dataclasses
import json
import pickle
import sys
import types
from pathlib import Path

import pandas as pd
import pytest
from testlib.commands import call, cells, one_line, rows, sweep

import ddjax
from ddjax.algorithms import ALGORITHMS
from ddjax.cli import advise, convergence, plots, report
from ddjax.errors import InputError
from ddjax.experiments import Settings, add_setting, build
from ddjax.mixing import MIXERS
from ddjax.settings import extensions
from ddjax.settings.extensions import include_files
from ddjax.settings.parameters import ADDED_SETTINGS
from ddjax.sweeps.plan import hashed_run_name, sweep_fields
from ddjax.sweeps.tables import PROPERTY_COLUMNS

FILE = """
import jax
from ddjax.algorithms import ALGORITHMS
from ddjax.algorithms.fedavg import FEDERATED, fedprox
from ddjax.experiments import add_setting
from ddjax.mixing import MIXERS, MixerEntry
from ddjax.mixing.base import one_message_per_link, uncompressed_mixer

add_setting("pull", 0.5, "Strength of the pull.", minimum=0)
add_setting("hops", 1, "Products per round.", positive=True)


def pulled(population, weight):
    return fedprox(population, proximal_weight=weight)


def hopping(hops):
    def mix(key, x, state, network):
        for _ in range(hops):
            x = network.received.product(x)
        return x, state, jax.tree.map(lambda count: hops * count, one_message_per_link(network))

    return uncompressed_mixer(mix, name="hopping")


ALGORITHMS.add(FEDERATED("pulled", pulled, settings={"weight": "pull"}))
MIXERS.add(MixerEntry("hopping", hopping, settings={"hops": "hops"}))
"""
SMALL = {"devices": 4, "models": "linear", "rounds": 2, "eval_every": 1, "local_steps": 2}
FLAGS = [f"--{name}={value}" for name, value in SMALL.items()]


@pytest.fixture(autouse=True)
def _folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("pull.py").write_text(FILE, "utf-8")
    Path("pull.flags").write_text("--pull=3\n--algorithm=pulled\n--include=pull.py\n", "utf-8")


def forget():
    """Leave the process as it was before the file was included."""
    for registered in (ADDED_SETTINGS, extensions._included):
        registered.clear()
    del ALGORITHMS._added["pulled"], MIXERS._added["hopping"]


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("--pull=-1 --algorithm=pulled --include pull.py", "pull must be at least 0, got -1.0"),
        ("--flagfile=pull.flags --pull=much", "must be a number"),
        ("--flagfile=pull.flags --pull=1,2", "for a list of values"),
        (
            "--include=pull.py --pull=1 --algorithm=dsgd",
            "--pull is not used by dsgd; it belongs to student_distillation, pulled",
        ),
        ("--hops=2 --include=pull.py --algorithm=dsgd", "by --mixing=average; it belongs to --mixing=hopping"),
        ("--hops=1", "Unknown command line flag 'hops'"),
    ],
)
def test_mistakes_get_one_line(capsys, flags, message):
    assert call(*flags.split(), *FLAGS) == 2
    assert message in one_line(capsys)


@pytest.mark.parametrize("command", [call, sweep, lambda *flags: advise.main(["advise", *flags])])
def test_help_shows_the_setting(capsys, command):
    assert command("--help", "--flagfile=pull.flags") == 0
    assert "Strength of the pull. (default 0.5)" in capsys.readouterr().out
    assert command("--help=pull", "--include=pull.py") == 0
    assert "Used by student_distillation, pulled." in " ".join(capsys.readouterr().out.split())


def test_settings_take_the_keyword_and_can_be_unpickled_without_the_file():
    settings = Settings(include=("pull.py",), pull=2.0)
    assert (settings.pull, settings.hops) == (2.0, None)
    changed = dataclasses.replace(settings, hops=3, rounds=1)
    assert (changed.pull, changed.hops) == (2.0, 3)
    assert len({settings, dataclasses.replace(settings, pull=2.0), dataclasses.replace(settings, pull=1.0)}) == 2
    with pytest.raises(InputError, match="hops takes a value of type int"):
        build(Settings(hops=1.5))
    with pytest.raises(TypeError, match="pul"):
        Settings(pul=1)
    content = pickle.dumps(changed)
    forget()
    assert pickle.loads(content).hops == 3
    assert not hasattr(Settings(), "hops")


@pytest.mark.parametrize(
    ("arguments", "options", "message"),
    [
        (("momentum", 0.5, ""), {}, "has a setting 'momentum' of its own; rename yours"),
        (("loss", "", ""), {}, "rename"),
        (("values", 0.5, ""), {}, "rename"),
        (("my-rate", 0.5, ""), {}, "valid in Python"),
        (("rate", None, ""), {}, "needs a default"),
        (("rate", 2.0, ""), {"minimum": 0, "maximum": 1}, r"must lie in \[0, 1\]"),
        (("rate", "fast", ""), {"minimum": 0}, "is not a number"),
    ],
)
def test_wrong_definitions_are_refused(arguments, options, message):
    with pytest.raises(InputError, match=message):
        add_setting(*arguments, **options)
    assert not ADDED_SETTINGS


def refuses(name):
    try:
        add_setting(name, 0.5, "")
    except InputError:
        return True
    return False


def test_a_setting_that_no_entry_takes_is_refused():
    add_setting("rate", 0.5, "")
    with pytest.raises(InputError, match="no entry has it among its `settings`"):
        build(Settings(rate=1.0))


def test_a_failed_file_leaves_no_setting_and_changes_none():
    include_files(["pull.py"])
    before = dict(ADDED_SETTINGS)
    Path("other.py").write_text(
        "from ddjax.experiments import add_setting\nadd_setting('rate', 1, '')\nadd_setting('pull', 1, '')", "utf-8"
    )
    with pytest.raises(InputError, match="another file has added a different setting 'pull'"):
        include_files(["other.py"])
    assert before == ADDED_SETTINGS


def test_a_cell_runs_twice_and_a_new_default_gives_runs_new_names(monkeypatch):
    notebook = types.ModuleType("__main__")
    monkeypatch.setitem(sys.modules, "__main__", notebook)
    (plain,) = cells("--algorithm=dsgd")
    exec(FILE, vars(notebook))
    (first,) = cells("--algorithm=pulled")
    exec(FILE.replace("0.5", "0.25"), vars(notebook))
    (second,) = cells("--algorithm=pulled")
    assert (first.settings.pull, second.settings.pull) == (0.5, 0.25)
    assert first.name != second.name
    assert cells("--algorithm=pulled", "--pull=0.5")[0].name == first.name
    (beside,) = cells("--algorithm=dsgd")
    assert (beside.name, beside.settings.values()) == (plain.name, plain.settings.values())
    ADDED_SETTINGS.clear()
    assert hashed_run_name(first.values) == first.name


def test_axes_can_be_zipped_and_excluded_and_only_static_values_need_programs():
    include_files(["pull.py"])
    runs = cells("--algorithm=fedavg,pulled", "--pull=1,2,3", "--exclude=pull=2")
    assert [run.label for run in runs] == ["fedavg", "pulled, pull=1.0", "pulled, pull=3.0"]
    assert runs[1].program == runs[2].program
    runs = cells(
        "--algorithm=dsgd", "--mixing=hopping", "--hops=1,2", "--learning_rate=1,2", "--zip=hops,learning_rate"
    )
    assert [(run.settings.hops, run.settings.learning_rate) for run in runs] == [(1, 1), (2, 2)]
    assert runs[0].program != runs[1].program
    add_setting("rate", 0.5, "", static=True)
    ALGORITHMS.add(dataclasses.replace(ALGORITHMS["pulled"], name="static", settings={"weight": "rate"}))
    assert len({run.program for run in cells("--algorithm=static", "--rate=1,2")}) == 2


@pytest.mark.second_tier("integration")
def test_a_run_resumes_with_its_value_and_opens_without_the_file(capsys):
    assert call(*FLAGS, "--algorithm=fedprox", "--proximal_weight=3", "--output_dir=builtin") == 0
    ddjax.train(flagfile="pull.flags", **SMALL | {"rounds": 1}, checkpoint_every=1, output_dir="run", verbose=False)
    flags = json.loads(Path("run/config.json").read_text("utf-8"))["flags"]
    assert (flags["pull"], "hops" in flags) == (3.0, False)
    forget()
    capsys.readouterr()
    resume = ["--resume", "--output_dir=run", "--rounds=2"]
    assert call(*resume) == 2
    assert "if you trust it, add --include=pull.py" in one_line(capsys)
    assert ddjax.load_run("run").predict(ddjax.data.load_dataset("digits").x_test[:3]).shape[0] == 3
    assert plots.main(["plots", "both.svg", "run", "builtin"]) == 0
    assert not ADDED_SETTINGS
    capsys.readouterr()
    assert call(*resume, "--include=pull.py", "--pull=1") == 2
    assert "cannot resume with --pull=1.0: the run had 3.0" in one_line(capsys)
    assert call(*resume, "--include=pull.py") == 0
    assert rows(Path("run")) == rows(Path("builtin"))


@pytest.mark.second_tier("integration")
def test_a_sweep_has_the_column_and_its_report_needs_no_file(sketched):
    options = {"include": "pull.py", "algorithm": ["fedprox", "pulled"], "output_dir": "sweep", "verbose": False}
    table = ddjax.sweep(**options, **SMALL, pull=[0.1, 3], proximal_weight=[0.1, 3], host_devices=1)
    losses = table[table["round"] == 2].set_index("pull")["loss"]
    assert losses.loc[[0.1, 3]].tolist() == losses[losses.index.isna()].tolist()
    assert losses.nunique() == 2
    assert not [name for name in {*table.columns} - sweep_fields().keys() - {*PROPERTY_COLUMNS} if not refuses(name)]
    forget()
    assert report.main(["report", "sweep"]) == 0
    assert "pull = 3" in next(Path("sweep").rglob("*.html")).read_text("utf-8")


@pytest.mark.second_tier("integration")
def test_a_setting_named_spectral_gap_keeps_its_column(sketched):
    """ddjax 0.7 accepted this name, and its sweeps had no such column."""
    Path("gap.py").write_text(FILE.replace('"pull"', '"spectral_gap"'), "utf-8")
    options = {"include": "gap.py", "verbose": False, **SMALL}
    table = ddjax.sweep(**options, algorithm=["pulled", "dsgd"], spectral_gap=[0.1, 3], output_dir="sweep")
    assert table.query("round == 2")["spectral_gap"].fillna(-1).tolist() == [0.1, 3, -1]
    figure = ddjax.plot("sweep", x="spectral_gap", y="loss", where={"algorithm": "pulled"})
    assert figure.axes[0].lines[0].get_xdata().tolist() == [0.1, 3]
    runs = [ddjax.train(**options, algorithm="pulled", spectral_gap=gap) for gap in (2.0, 3.0)]
    assert ddjax.plot(runs, x="spectral_gap", y="loss").axes[0].lines[0].get_xdata().tolist() == [2, 3]
    assert report.main(["report", "sweep"]) == 0


@pytest.mark.second_tier("integration")
@pytest.mark.usefixtures("sketched")
def test_a_setting_is_tuned_on_dask_workers():
    pytest.importorskip("distributed")
    tuning = ["--select=accuracy_mean@validation", "--validation_examples=200", "--select_megabytes=inf"]
    cluster = ["--scheduler=local", "--host_devices=1", "--output_dir=sweep"]
    assert sweep("--flagfile=pull.flags", "--pull=0,100", *FLAGS, *tuning, *cluster) == 0
    assert pd.read_csv("sweep/selection.csv")["pull"].tolist() == [0]  # 100 reverses the first step


@pytest.mark.second_tier("integration")
@pytest.mark.usefixtures("sketched")
def test_a_study_compares_values(capsys):
    flags = ["--algorithm=dsgd", "--mixing=hopping", "--hops=1,2", "--learning_rate=0.01", "--rounds=4", "--devices=4"]
    assert convergence.main(["convergence", *flags, "--include=pull.py", "--output_dir=study"]) == 0
    assert "hops=2" in capsys.readouterr().out
