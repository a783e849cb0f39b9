"""`--resume`: files at other paths, and folders without a checkpoint."""

import json
import shutil
from pathlib import Path

import pytest
from testlib.commands import FAST, call, files, one_line, rows, settings, summary
from testlib.released_files import copied, unpacked

from ddjax import load_run
from ddjax.errors import InputError
from ddjax.experiments import build
from ddjax.reports.figures import run_figures
from ddjax.settings.measurements import MEASUREMENTS, Measurement
from ddjax.storage import records
from ddjax.storage.resuming import check_data
from ddjax.storage.run_folder import RunFolder

pytestmark = pytest.mark.usefixtures("reused_programs")

FIRST, SECOND = "442a648", "0d0a73a"  # released commits


@pytest.mark.slow
@pytest.mark.parametrize("named", ["net.py", "run/models/net.py"])
def test_a_folder_cannot_make_resume_execute_code(tmp_path, monkeypatch, capsys, named):
    monkeypatch.chdir(tmp_path)
    assert call(*FAST, "--checkpoint_every=3", "--output_dir=run") == 0
    Path(named).write_text("open('executed', 'w')", "utf-8")
    config = json.loads(Path("run/config.json").read_text("utf-8"))
    config["flags"]["include"] = [named]
    Path("run/config.json").write_text(json.dumps(config), "utf-8")
    before = files(Path("run"))
    capsys.readouterr()
    assert call("--resume", "--output_dir=run", "--rounds=9") == 2
    assert one_line(capsys).endswith(f"if you trust it, add --include={named}\n")
    assert not Path("executed").exists()
    assert files(Path("run")) == before


def test_a_measurement_that_fails_loses_no_result(tmp_path, capsys):
    def fail(experiment, state, evaluation):
        stored.update(summary(out))
        if not repaired:
            raise InputError("the measurement fails")
        return 7

    stored, repaired, out = {}, False, tmp_path / "run"
    MEASUREMENTS.add(Measurement("fragile", fail))
    assert call(*FAST, "--metrics=fragile", f"--output_dir={out}") == 2
    assert (stored["rounds"], stored["unfinished_measurements"]) == (6, ["fragile"])
    assert [row["round"] for row in rows(out)] == ["0", "3", "6"]
    assert len(load_run(out).models) == 4
    shutil.copytree(out, tmp_path / "killed", ignore=shutil.ignore_patterns("checkpoints"))
    assert call("--resume", f"--output_dir={tmp_path / 'killed'}") == 2
    assert "killed during the measurements" in capsys.readouterr().err
    repaired = True
    assert call("--resume", f"--output_dir={out}") == 0
    assert [row["fragile"] for row in rows(out)] == ["", "", "7"]
    assert "unfinished_measurements" not in summary(out)


def test_models_that_cannot_be_stored_leave_the_summary_and_a_checkpoint(tmp_path, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(RunFolder, "keep", lambda folder, models: 1 / 0)
        with pytest.raises(ZeroDivisionError):
            call(*FAST, f"--output_dir={tmp_path}")
    accuracy = summary(tmp_path)["accuracy_mean"]
    assert call("--resume", f"--output_dir={tmp_path}") == 0
    assert (summary(tmp_path)["accuracy_mean"], len(load_run(tmp_path).models)) == (accuracy, 4)


def test_a_checkpoint_says_what_it_lacks(tmp_path, monkeypatch, capsys):
    """A state without the arrays of the algorithm, and a state whose measures belong to other data."""
    run = copied(FIRST, "train/dsgd", tmp_path)
    monkeypatch.chdir(tmp_path)
    config = (run / "config.json").read_text("utf-8")
    (run / "config.json").write_text(config.replace('"dsgd"', '"gradient_tracking"'), "utf-8")
    assert call("--resume", f"--output_dir={run}", "--rounds=40") == 2
    assert "lacks the array .state.correction" in capsys.readouterr().err
    (run / "config.json").write_text(config, "utf-8")
    header, *lines = Path("iris.csv").read_text("utf-8").splitlines()
    Path("iris.csv").write_text("\n".join([header, *reversed(lines)]), "utf-8")
    assert call("--resume", f"--output_dir={run}", "--rounds=40") == 2
    assert "does not fit the data" in capsys.readouterr().err


@pytest.mark.second_tier("integration")
def test_stored_runs_are_drawn_together(tmp_path):
    """What the first format calls fedmd is server_distillation today."""
    runs = [run for commit in (FIRST, SECOND) for run in sorted((unpacked(commit) / "train").iterdir())]
    run_figures.plot(tmp_path / "all.svg", [run for run in runs if run.name != "regression"])
    drawn = (tmp_path / "all.svg").read_text("utf-8")
    assert drawn.count("<!-- Server distillation") == 2
    assert drawn.count("<!-- FedMD") == 1


@pytest.mark.second_tier("integration")
@pytest.mark.slow
def test_the_same_files_may_lie_elsewhere(tmp_path, monkeypatch, capsys):
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    monkeypatch.chdir(tmp_path)
    then, now = Path("then"), Path("now")
    then.mkdir()
    shutil.copy(unpacked(SECOND) / "iris.csv", then)
    (then / "ring.edges").write_text("0 1\n1 2\n2 3\n3 0\n", "utf-8")
    profile = "gflops,upload_mbps,download_mbps,latency_ms,compute_watts,radio_watts\n1,2,3,4,5,6\n"
    (then / "devices.csv").write_text(profile, "utf-8")
    files = [f"--dataset={then}/iris.csv", f"--topology=edges:{then}/ring.edges", f"--clock=lan+{then}/devices.csv"]
    assert (
        call(*FAST, *files, "--target_column=species", "--checkpoint_every=3", "--tensorboard", "--output_dir=run") == 0
    )
    shutil.rmtree("run/checkpoints/6")
    then.rename(now)
    files = [f"--dataset={now}/iris.csv", f"--topology=edges:{now}/ring.edges", f"--clock=lan+{now}/devices.csv"]
    again = ["--resume", "--output_dir=run", "--eval_every=3", *files]
    assert call(*again, "--tensorboard", "--rounds=9") == 0
    assert "now/iris.csv has the content of then/iris.csv, with which the run began" in capsys.readouterr().out
    events = EventAccumulator("run/tensorboard")
    events.Reload()
    assert [event.step for event in events.Tensors("accuracy_mean")] == [0, 3, 6, 9]
    for file, message in (("ring.edges", "the graph of --topology"), ("iris.csv", "the content of --dataset")):
        text = (now / file).read_text("utf-8")
        (now / file).write_text(text[: text.rindex("\n", 0, -1) + 1], "utf-8")
        assert call(*again, "--rounds=12") == 2
        assert message in capsys.readouterr().err
    (now / "devices.csv").write_text(profile.replace("6", "7"), "utf-8")
    assert call(*again, "--rounds=12") == 2
    assert "devices.csv has changed since the run began" in capsys.readouterr().err


def test_a_corrected_reading_is_named(tmp_path):
    """As if another version had begun the run, which read two columns differently."""
    table = tmp_path / "a.csv"
    lines = [f"{day % 13},{1000 + day % 7}.5,{day % 2}" for day in range(1, 61)]
    table.write_text("\n".join(["day,pay,label", *lines]), "utf-8")
    built = build(settings(*FAST, f"--dataset={table}", "--target_column=label"))
    config = json.loads(json.dumps(records.build_config(built)))
    assert check_data(built.record, built.facts, config) == ""
    config["data"]["digest"] = f"data 0, {config['data']['digest'].split(', ')[1]}"
    now = config["data"]["standardized"]["inputs"]["offset"][1]
    config["data"]["standardized"]["inputs"]["offset"][1] = 1.5
    with pytest.raises(InputError, match=f"'pay' was read as numbers around 1.5, and is now read .* around {now:.6g}"):
        check_data(built.record, built.facts, config)
    config["data"]["columns"][0] |= {"kind": "category", "categories": ["1", "2"]}
    config["data"]["standardized"]["inputs"]["offset"] = [0, 0, now]
    with pytest.raises(InputError, match=r"'day' was read as 2 categories \(1, 2\), and is now read as numbers"):
        check_data(built.record, built.facts, config)


@pytest.mark.slow
def test_a_command_with_resume_can_be_repeated_at_any_time(tmp_path, capsys):
    out = tmp_path / "run"
    command = [*FAST, "--resume", f"--output_dir={out}"]
    assert call(*command) == 0
    assert f"{str(out)!r} holds no run to resume, so a new run starts there" in capsys.readouterr().out
    whole = rows(out)
    assert call(*command) == 0
    assert capsys.readouterr().out == f"the run in {str(out)!r} is complete\n"
    assert call(*command, "--rounds=9") == 2
    error = capsys.readouterr().err
    assert "the run ended after 6 rounds without a checkpoint" in error
    assert "--checkpoint_every" in error
    assert rows(out) == whole
    models = (out / "models/linear.safetensors").read_bytes()
    (out / "summary.json").unlink()  # as if the run had been killed while it wrote its first row
    (out / "metrics.csv").write_text("round,accu", "utf-8")
    assert call(*command) == 0
    assert "at round 0, because the run had no checkpoint" in capsys.readouterr().out
    assert rows(out) == whole
    assert (out / "models/linear.safetensors").read_bytes() == models
