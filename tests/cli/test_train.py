"""`scripts/train.py` as users see it: files, exit codes, one line per mistake, and learning."""

import collections
import csv
import json
import shutil

import numpy as np
import pandas as pd
import pytest
from testlib.commands import FAST, call, files, rows, settings, summary, sweep
from testlib.released_files import remove_checksums

from ddjax.cli import train
from ddjax.errors import InputError
from ddjax.experiments import build
from ddjax.reports.figures import run_figures
from ddjax.reports.figures.network_figure import graph_figure, read_run

pytestmark = pytest.mark.usefixtures("reused_programs")


@pytest.mark.second_tier("integration")
@pytest.mark.usefixtures("pictures")
def test_what_a_run_leaves(tmp_path, capsys):
    out = tmp_path / "run"
    assert call(*FAST, f"--output_dir={out}", "--seed=3") == 0
    assert {path.name for path in out.iterdir()} == {
        "config.json",
        "metrics.csv",
        "devices.csv",
        "summary.json",
        "learning_curves.png",
        "network.png",
        "partition.csv",
        "partition.png",
        "links.csv",
        "models",
    }
    config = json.loads((out / "config.json").read_text("utf-8"))
    assert config["flags"]["seed"] == 3
    assert config["flags"]["consensus"] == "gradient"
    assert config["backend"]
    promised = (
        "algorithm dataset devices rounds seed parameters_per_device accuracy_mean accuracy_min accuracy_max "
        "accuracy_std ensemble_accuracy disagreement bytes_sent_total bytes_sent_per_device seconds_compile "
        "seconds_train device_steps_per_second"
    )
    assert set(promised.split()) <= set(summary(out))
    assert summary(out)["parameters_per_device"] == 650
    sent = 4 * 2 * 6 * (64 * 10 * 4)  # devices × links × rounds × payload
    assert summary(out)["bytes_sent_total"] == sent == int(rows(out)[-1]["bytes_sent_total"])
    images = 4 * 64 * 64  # devices × reference examples in the first window × pixels
    assert {summary(out)["bytes_reference"], *(int(row["bytes_reference"]) for row in rows(out))} == {images}
    assert [row["round"] for row in rows(out)] == ["0", "3", "6"]
    printed = capsys.readouterr().out
    assert "spectral gap" in printed
    assert "2,560 bytes (2.56 kB) to a neighbour: 64 soft decisions of 10 classes; 0.98 of" in printed


@pytest.mark.second_tier("integration")
def test_a_mixed_network_has_a_column_for_each_model(tmp_path):
    """Devices of a model need not be adjacent; a single model has no column of its own."""
    mixed = "linear:1+mlp:1+linear:2"
    flags = [*FAST, "--algorithm=local", "--host_devices=1", f"--output_dir={tmp_path / 'sweep'}"]
    assert sweep(*flags, f"--models=linear,{mixed}") == 0
    last = pd.read_csv(tmp_path / "sweep" / "results.csv").query("round == 6").set_index("models")
    kept = pd.read_csv(tmp_path / "sweep" / "cells" / last["cell"][mixed] / "devices.csv")
    accuracies = kept.query("round == 6")["accuracy"].to_numpy()
    assert last["accuracy_mean_linear"][mixed] == pytest.approx(accuracies[[0, 2, 3]].mean(), abs=1e-6)
    assert last["accuracy_mean_mlp"][mixed] == pytest.approx(accuracies[1], abs=1e-6)
    assert last[["accuracy_mean_linear", "accuracy_mean_mlp"]].isna().loc["linear"].all()


def links(folder):
    with (folder / "links.csv").open(encoding="utf-8") as file:
        return list(csv.DictReader(file))


@pytest.mark.slow
def test_targets_are_the_first_row_that_meets_them(tmp_path):
    out = tmp_path / "run"
    assert call(*FAST, "--rounds=60", "--eval_every=10", "--target_accuracy=0.01,0.6,1", f"--output_dir={out}") == 0
    targets, table = summary(out)["target_accuracy"], rows(out)
    assert (targets["0.01"]["round"], targets["0.01"]["bytes_sent_total"], targets["1"]) == (0, 0, None)
    met = targets["0.6"]
    at = [row["round"] for row in table].index(str(met["round"]))
    assert at > 0
    assert float(table[at - 1]["accuracy_mean"]) < 0.6 <= float(table[at]["accuracy_mean"])
    assert met["bytes_sent_total"] == int(table[at]["bytes_sent_total"])


@pytest.mark.second_tier("integration")
def test_a_resumed_run_writes_the_same_table(tmp_path):
    whole = tmp_path / "whole"
    flags = [*FAST, "--message_loss=0.3", "--churn=4:2", "--participation=0.8", "--message_delay=2"]
    assert call(*flags, "--checkpoint_every=3", f"--output_dir={whole}") == 0
    cut = shutil.copytree(whole, tmp_path / "cut")
    shutil.rmtree(cut / "checkpoints" / "6")
    assert call(*flags, "--checkpoint_every=3", f"--output_dir={cut}", "--resume") == 0
    assert rows(cut) == rows(whole)
    assert links(cut) == links(whole)


@pytest.mark.second_tier("integration")
@pytest.mark.parametrize(
    "flags",
    [
        "--algorithm=dsgd --topology=directed_exponential --partition=shards",
        "--algorithm=centralized --learning_rate_schedule=cosine",
        "--consensus=neighbors --local_steps=2 --temperature=2 --mixing_weights=lazy_metropolis_hastings "
        "--models=linear:1+mlp:3 --partition=quantity --activation=relu",
        "--dataset=synthetic_classification:3:5:2 --partition=natural "
        "--consensus_step_size_schedule=inverse_time --mixing=gossip --topology=fresh_random_regular:2 "
        "--compressor=top_classes:2",
        "--algorithm=choco --compressor=qsgd:4 --batch_size=0",
        "--algorithm=push_sum --topology=directed_ring --mixing_weights=column_uniform --compressor=uint8",
        "--algorithm=gossip --message_fraction=0.5 --topology=random_matching --schedule_by_age",
        "--algorithm=gossip --mixing_weights=column_uniform --topology=star",
        "--algorithm=fedavg --participation=0.5 --local_epochs=2 --learning_rate_schedule=cosine "
        "--topology=torus --devices=5",
        "--algorithm=dynamic_averaging --check_every=1 --divergence_threshold=0.01 --balancing=hedge",
        "--algorithm=server_distillation --models=linear:2+mlp:2 --compressor=float16",
        "--algorithm=corlsr --models=linear --ridge=0.1",
        "--algorithm=scaffold --local_epochs=2 --server_step_size=0.5",
        "--topology=one_peer_exponential --devices=1",
        "--algorithm=quasi_global_momentum --learning_rate_schedule=cosine --topology=base_k_plus_one:2",
        "--mixing=choco --compressor=top_k:0.1 --choco_step_size=0.4 --consensus=tracking "
        "--divergence=jensen_shannon --reference_batch_size=0",
        "--mixing=push_sum --topology=one_peer_exponential --consensus=tracking",
        "--mixing=adaptive --topology=fresh_erdos_renyi:0.6 --device_chunk=3 --examples_per_device=20 "
        "--eval_examples=50",
        "--mixing=server --consensus=tracking --topology=alternating:ring+directed_ring",
    ],
)
def test_combinations_run_and_their_links_add_up_to_what_the_tables_say(tmp_path, flags):
    out = tmp_path / "run"
    assert call(*FAST, *flags.split(), f"--output_dir={out}") == 0
    end, last = summary(out), rows(out)[-1]
    assert 0 <= end["accuracy_min"] <= 1
    kinds = {kind: size for way in end["message_bytes"].values() for kind, size in way.items()}
    sent, received = collections.Counter(), collections.Counter()
    for link in links(out) if (out / "links.csv").exists() else ():
        assert int(link["bytes"]) == int(link["messages"]) * kinds[link["kind"]]
        sent[link["sender"]] += int(link["bytes"])
        received[link["receiver"]] += int(link["bytes"])
    devices = [str(n) for n in range(end["devices"])]
    assert sum(sent.values()) == int(last["bytes_sent_total"])
    assert sent["server"] == int(last["bytes_sent_server"])
    assert max(sent[n] for n in devices) == int(last["bytes_sent_max"])
    assert max(received[n] for n in devices) == int(last["bytes_received_max"])
    assert sum(sent[n] for n in devices) / len(devices) == float(last["bytes_sent_per_device"])
    run = read_run(out, json.loads((out / "config.json").read_text("utf-8"))["flags"])
    assert len(graph_figure(run, "system").axes) == 4  # three evaluations and the scale of their colours


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        (["--algorithm=destillation"], "did you mean 'distillation'"),
        (["--rouns=3"], "rounds"),
        (["--rounds=many"], "rounds"),
        (["stray"], "unexpected argument 'stray'"),
        (["--topology=rign"], "did you mean 'ring'"),
        (["--topology=erdos_renyi:0"], "not connected"),
        (["--divergence=kll"], "did you mean 'kl'"),
        (["--consensus=gradients"], "did you mean 'gradient'"),
        (["--optimizer=adamm"], "did you mean 'adam"),
        (["--partition=dirichle"], "did you mean 'dirichlet'"),
        (["--activation=gelo"], "did you mean 'gelu'"),
        (["--devices=ten"], "--devices=ten: must be a whole number"),
        (["--learning_rate=fast"], "--learning_rate=fast: must be a number"),
        (["--resume=perhaps"], "--resume=perhaps: must be true or false"),
        (["--learning_rate_schedule=cosin"], "did you mean 'cosine'"),
        (["--models=linear:2+mlp:1"], "3 devices, but the run has 4"),
        (["--algorithm=dsgd", "--models=linear:2+mlp:2"], "shares parameters"),
        (["--algorithm=fedavg", "--models=linear:2+mlp:2"], "shares parameters"),
        (["--algorithm=fedavg", "--participation=0"], "must lie in (0, 1]"),
        (["--algorithm=fedavg", "--participation=1.5"], "must lie in (0, 1]"),
        (
            ["--algorithm=fedavg", "--proximal_weight=1"],
            "--proximal_weight is not used by fedavg; it belongs to fedprox",
        ),
        (["--algorithm=scaffold", "--topology=torus", "--ridge=1"], "--ridge is not used by scaffold"),
        (["--algorithm=dynamic_averaging", "--balancing=hedg"], "did you mean 'hedge'"),
        (["--algorithm=gossip", "--message_fraction=2"], "must lie in (0, 1]"),
        (["--algorithm=choco", "--compressor=top_k:651"], "cannot keep 651 of the 650 numbers in a message"),
        (["--algorithm=choco", "--compressor=topk:3"], "did you mean 'top_k'"),
        (["--algorithm=choco", "--choco_step_size=1.5"], "choco_step_size must lie in [0, 1]"),
        (["--algorithm=choco", "--topology=random_matching"], "choco needs a fixed graph"),
        (["--mixing=choco", "--topology=one_peer_exponential"], "choco needs a fixed graph"),
        (["--mixing=averge"], "did you mean 'average'"),
        (["--mixing=gossip", "--consensus=tracking"], "keeps the mean"),
        (["--mixing=push_sum", "--consensus=neighbors"], "keeps no estimate"),
        (["--choco_step_size=0.2"], "is not used by --mixing=average; it belongs to beer, lead, --mixing=choco"),
        (
            ["--algorithm=dsgd", "--mixing=median", "--message_delay=3"],
            "--message_delay is not used by --mixing=median",
        ),
        (["--algorithm=fedavg", "--mixing=median", "--message_delay=3"], "--message_delay is not used by fedavg"),
        (["--algorithm=dsgd,local"], "sweep --algorithm=dsgd,local"),
        (
            ["--learning_rate=0.1,0.2"],
            "must be a number; for a list of values, use ",
        ),
        (["--topology=watts_strogatz:2:0.1,ring"], "sweep --topology=watts"),
        (["--precision=float32,float64"], "sweep --precision"),
        (["--compressor=top_classes:11"], "more classes than there are (10)"),
        (["--algorithm=dsgd", "--compressor=top_classes:2"], "use top_k for parameters"),
        (["--algorithm=dsgd", "--topology=star", "--mixing_weights=row_uniform"], "use metropolis_hastings"),
        (["--mixing_weights=column_uniform", "--topology=star"], "the mixing matrix must be doubly stochastic"),
        (["--algorithm=push_sum", "--topology=star", "--mixing_weights=row_uniform"], "must be column stochastic"),
        (["--algorithm=co_regularization", "--models=mlp"], "use --models=linear"),
        (["--topology=alternating:ring+rign"], "did you mean 'ring'"),
        (["--topology=random_matching", "--devices=5"], "even number of devices"),
        (["--topology=fresh_erdos_renyi:2"], "P must be a positive number up to 1"),
        (["--topology=random_match"], "did you mean 'random_matching'"),
        (
            ["--topology=alternating:ring+random_matching"],
            "topology 'random_matching' is a matrix or changes between rounds, but a fixed graph is needed",
        ),
        (["--mixing=choco", "--consensus=neighbors"], "keeps no estimate"),
        (["--mixing=server", "--consensus_step_size=1.5"], "unstable here: it must be below 1"),
        (["--mixing=gossip", "--consensus_step_size=3"], "unstable here: it must be below 1"),
        (
            ["--algorithm=server_distillation", "--consensus=tracking"],
            "server_distillation fixes --consensus=neighbors",
        ),
        (["--algorithm=co_regularization", "--divergence=kl"], "--divergence is not used by co_regularization"),
        (["--local_steps=3", "--local_epochs=2"], "not both"),
        (["--local_epochs=2000000000"], "exceed the largest step count"),
        (["--algorithm=gossip", "--devices=1"], "at least two devices"),
        (["--target_accuracy=70"], "numbers in (0, 1]"),
        (["--target_accuracy=0.7;0.8"], "numbers in (0, 1]"),
        (["--algorithm=centralized", "--models=linear:2+mlp:2"], "centralized trains one model"),
        (["--devices=1100"], "too few for 1100 devices"),
        (["--reference_size=5000"], "reference_size"),
        (["--dataset=nowhere.npz"], "no file"),
        (["--dataset=digitz"], "did you mean 'digits'"),
        (["--dataset=synthetic_classification", "--models=cnn"], "needs images"),
        (["--learning_rate=-1"], "learning_rate must be at least 0"),
        (["--learning_rate=nan"], "learning_rate must be at least 0"),
        (["--models=linear:²"], "needs a number of devices"),
        (["--dataset=~nosuchuser/x.npz"], "x.npz"),
        (["--topology=edges:~nosuchuser/x"], "home directory"),
        (["--output_dir=~nosuchuser/x"], "output_dir"),
        (["--output_dir=/proc/no/folder"], "output_dir '/proc/no/folder"),
        ([f"--seed={2**64}"], "seed must be"),
        (["--batch_size=99999999999"], "batch_size must be"),
        (["--dataset=synthetic_classification", "--examples_per_device=-1000"], "examples_per_device must be"),
        (["--dirichlet_alpha=1e308"], "dirichlet_alpha"),
        (["--optimizer=rprop"], "unknown optimizer"),
        (["--eval_every=0"], "eval_every must be positive"),
        (["--checkpoint_every=4"], "multiple of eval_every"),
        (["--topology=hypercube", "--devices=16", "--consensus_step_size=0.5"], "unstable here"),
        (["--resume"], "--resume needs"),
        (["--flagfile=/no/such/file"], "/no/such/file"),
    ],
)
def test_a_mistake_is_one_line_and_exit_code_2(tmp_path, monkeypatch, capsys, flags, message):
    monkeypatch.chdir(tmp_path)
    assert call(*FAST, *flags) == 2
    printed = capsys.readouterr()
    assert printed.err.startswith("train.py: ")
    assert printed.err.count("\n") == 1
    assert message in printed.err
    assert not list(tmp_path.iterdir())


def test_nothing_is_overwritten(tmp_path, capsys):
    out = tmp_path / "run"
    out.mkdir()
    (out / "mine.txt").write_text("precious", "utf-8")
    assert call(*FAST, f"--output_dir={out}") == 2
    assert "not empty; name a new one, or continue with --resume" in capsys.readouterr().err
    assert call(*FAST, f"--output_dir={out}", "--resume") == 2
    assert "no run to resume" in capsys.readouterr().err
    assert call(*FAST, f"--output_dir={out / 'mine.txt'}") == 2
    assert [path.name for path in out.iterdir()] == ["mine.txt"]
    assert (out / "mine.txt").read_text("utf-8") == "precious"


@pytest.fixture(scope="module")
def finished(tmp_path_factory):
    """A run of 6 rounds with checkpoints at 3 and 6; copy it before you change it."""
    out = tmp_path_factory.mktemp("finished") / "run"
    assert call(*FAST, "--checkpoint_every=3", f"--output_dir={out}") == 0
    return out


@pytest.mark.second_tier("integration")
@pytest.mark.parametrize(
    ("flags", "message"),
    [
        (["--learning_rate=0.2"], "cannot resume with --learning_rate=0.2: the run had 0.05"),
        (["--consensus_step_size=0.2"], "the run had 0.5"),
        (["--partition=iid"], "the run had dirichlet"),
        (["--reference_size=50"], "the run had 359"),
        (["--examples_per_device=50"], "the run did not set it"),
        (["--learning_rate=0.05", "--rounds=3"], "the checkpoint is of round 6"),
        (["--rounds=3"], "the checkpoint is of round 6"),
    ],
)
def test_a_changed_flag_is_not_mixed_in(tmp_path, capsys, finished, flags, message):
    out = shutil.copytree(finished, tmp_path / "run")
    before = files(out)
    assert call(*FAST, f"--output_dir={out}", "--resume", *flags) == 2
    assert message in capsys.readouterr().err
    assert files(out) == before


def changed(finished, out, **flags):
    """A copy of a run, as if it had had other flags."""
    shutil.copytree(finished, out)
    config = json.loads((out / "config.json").read_text("utf-8"))
    (out / "config.json").write_text(json.dumps(config | {"flags": config["flags"] | flags}), "utf-8")
    return out


def test_rounds_cannot_change_under_a_schedule_stretched_over_them(tmp_path, capsys, finished):
    out = changed(finished, tmp_path / "run", learning_rate_schedule="cosine")
    assert call(f"--output_dir={out}", "--resume", "--rounds=12") == 2
    assert "is stretched" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("metrics.csv", b"garbage"),
        ("metrics.csv", b""),
        ("metrics.csv", b"\xff\xfe"),
        ("metrics.csv", b"round,loss\n0,1,2\n"),
        ("metrics.csv", None),
        ("config.json", b"[]"),
        ("config.json", b'{"flags": [1]}'),
        ("config.json", None),
    ],
)
def test_a_damaged_run_is_not_resumed_and_loses_nothing(tmp_path, capsys, finished, name, content):
    out = shutil.copytree(finished, tmp_path / "run")
    remove_checksums(out)
    if content is None:
        (out / name).unlink()
    else:
        (out / name).write_bytes(content)
    before = files(out)
    capsys.readouterr()
    assert call(*FAST, "--rounds=12", "--checkpoint_every=3", f"--output_dir={out}", "--resume") == 2
    assert capsys.readouterr().err.count("\n") == 1
    assert files(out) == before


@pytest.mark.parametrize(
    ("pattern", "has_checksums", "round"),
    [
        ("checkpoints/6/progress/metadata", False, 3),
        ("checkpoints/6/state/*/d/*", True, 3),
        ("checkpoints/*/_CHECKPOINT_METADATA", True, 0),
        ("metrics.csv", True, 6),
    ],
)
def test_a_run_continues_from_its_newest_intact_checkpoint(tmp_path, capsys, finished, pattern, has_checksums, round):
    out = shutil.copytree(finished, tmp_path / "run")
    if not has_checksums:
        remove_checksums(out)
    for path in out.glob(pattern):
        path.write_bytes(damaged := path.read_bytes()[: path.stat().st_size // 2])
    assert call(*FAST, "--rounds=9", f"--output_dir={out}", "--resume") == 0
    output = capsys.readouterr()
    assert "damaged" in output.err
    assert f"at round {round}" in output.out
    assert damaged in files(out / "damaged").values()
    assert rows(out)[:-1] == rows(finished)


def test_a_row_cut_short_is_written_again(tmp_path, finished):
    """The state that a full disk leaves."""
    out = shutil.copytree(finished, tmp_path / "run")
    before = rows(out)
    text = (out / "metrics.csv").read_bytes()
    (out / "metrics.csv").write_bytes(text[:-9])
    assert call(*FAST, "--checkpoint_every=3", f"--output_dir={out}", "--resume") == 0
    assert rows(out) == before


def test_a_missing_tensorboard_leaves_the_tables_of_a_resumed_run_whole(tmp_path, finished, monkeypatch, capsys):
    """The rows after the last checkpoint are cut only once the run goes on."""
    out = shutil.copytree(finished, tmp_path / "run")
    shutil.rmtree(out / "checkpoints" / "6")
    before = rows(out)
    monkeypatch.setattr("importlib.util.find_spec", lambda name: None)
    assert call(*FAST, "--checkpoint_every=3", "--tensorboard", f"--output_dir={out}", "--resume") == 2
    assert 'pip install ".[tensorboard]"' in capsys.readouterr().err
    assert rows(out) == before


@pytest.mark.second_tier("integration")
def test_a_last_step_that_breaks_the_model_is_noticed(tmp_path, capsys):
    """The loss before the step was finite; the soft decisions after it are not."""
    out = tmp_path / "run"
    assert call(*FAST, "--rounds=1", "--learning_rate=1e38", f"--output_dir={out}") == 3
    printed = capsys.readouterr()
    assert "no longer finite in round 1" in printed.err
    assert printed.out.splitlines()[-1].startswith("time ")
    assert not (out / "summary.json").exists()


def test_curves_of_different_settings_are_told_apart(tmp_path, monkeypatch, finished):
    runs = [finished, changed(finished, tmp_path / "seed", seed=1), changed(finished, tmp_path / "five", devices=5)]
    table = pd.read_csv(runs[1] / "metrics.csv")
    table.assign(accuracy_mean=table["accuracy_mean"] / 2).to_csv(runs[1] / "metrics.csv", index=False)
    drawn = []
    monkeypatch.setattr(run_figures, "save_figure", lambda figure, *arguments, **options: drawn.append(figure))
    run_figures.plot(tmp_path / "figure.png", runs)
    assert [text.get_text() for text in drawn[0].legends[0].texts] == ["Distillation (2 seeds)", "Distillation, N = 5"]
    seeds = [float(rows(run)[-1]["accuracy_mean"]) for run in runs[:2]]
    assert drawn[0].axes[0].lines[0].get_ydata()[-1] == pytest.approx(np.mean(seeds))
    with pytest.raises(InputError, match="holds no run"):
        run_figures.plot(tmp_path / "figure.png", [tmp_path])
    (tmp_path / "sweep.json").touch()
    with pytest.raises(InputError, match="holds a sweep"):
        run_figures.plot(tmp_path / "figure.png", [tmp_path])


def test_files_of_one_name_are_told_apart_by_their_folders():
    paths = ("/a/new/d.csv", "/b/new/d.csv", "/b/new/e.csv")
    runs = [{"algorithm": "dsgd", "dataset": path} for path in paths]
    assert run_figures._label_curves(runs) == ["D-SGD", "D-SGD, dataset=b/new/d.csv", "D-SGD, dataset=e.csv"]
    runs[1:] = [{"algorithm": "local", "dataset": "digits"}]
    assert run_figures._label_curves(runs) == ["D-SGD", "local, dataset=digits"]


@pytest.mark.second_tier("integration")
@pytest.mark.usefixtures("pictures")
def test_a_diverging_run_keeps_what_was_written_and_exits_with_3(tmp_path, capsys):
    out = tmp_path / "run"
    assert call(*FAST, "--models=mlp", "--rounds=60", "--learning_rate=1e9", f"--output_dir={out}") == 3
    error = capsys.readouterr().err
    assert "the private loss of device 0 is" in error
    assert "smaller learning rate" in error
    assert rows(out)[0]["round"] == "0"
    tables = {"config.json", "metrics.csv", "devices.csv", "partition.csv"}
    drawn = {"learning_curves.png", "network.png", "partition.png"}
    assert {path.name for path in out.iterdir()} == tables | drawn


def test_help_shows_sections_and_defaults(capsys):
    assert train.main(["train.py", "--helpfull"]) == 0
    printed = capsys.readouterr().out
    assert "Devices and network:" in printed
    assert "(default 32)" in printed
    # The algorithms that use a setting come from the registry.
    assert "Used by pfedme, scaffold. (default 1.0)" in " ".join(printed.split())


def trained(*flags):
    """The accuracies of the devices at the end of a run, and the bytes on the network."""
    end = build(settings(*flags)).run()[-1]
    return end.score, end.bytes.total


@pytest.mark.second_tier("integration")
@pytest.mark.usefixtures("optimized")
def test_the_default_settings_learn():
    """Digits, 16 devices on a ring: far above isolated training, near D-SGD, at a tenth of its bytes.

    Measured: the gap to D-SGD is 1.5 points; 3 is promised."""
    mean, sent = {}, {}
    for name, rounds in (("distillation", 1000), ("dsgd", 1000), ("local", 300)):  # `local` converges long before
        flags = ["--devices=16", f"--rounds={rounds}", f"--eval_every={rounds}"]
        accuracies, sent[name] = trained(f"--algorithm={name}", *flags)
        mean[name] = accuracies.mean()
    assert mean["distillation"] > mean["local"] + 0.2
    assert mean["distillation"] > mean["dsgd"] - 0.03
    assert sent["distillation"] * 10 < sent["dsgd"]
    assert sent["local"] == 0


@pytest.mark.second_tier("integration")
def test_what_cannot_fit_is_refused_before_a_file_is_written(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr("ddjax.simulation.memory.available_run_memory", lambda: 10_000)
    assert call("--rounds=2", f"--output_dir={tmp_path / 'run'}") == 2
    assert "needs at least" in capsys.readouterr().err
    assert not (tmp_path / "run").exists()
