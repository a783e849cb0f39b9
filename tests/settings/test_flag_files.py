"""Flag files as people write them, and where they are found."""

import shlex
from pathlib import Path

import pytest
from testlib.commands import cells

from ddjax.algorithms import ALGORITHMS
from ddjax.cli import train
from ddjax.cli.flags import parse_command_line
from ddjax.errors import InputError
from ddjax.experiments import Settings
from ddjax.settings.flag_files import PUBLISHED, bundled_flag_files, expand_flag_files
from ddjax.settings.parameters import setting_fields
from ddjax.settings.usage import learns_from_reference
from ddjax.sweeps.plan import SweepSettings, list_fields

# Flag files of earlier versions, which commands, notes and papers may name.
RELEASED = [
    "binary_table", "cifar10_cnns", "cifar10_resnets", "comparison", "convergence_endpoints", "convergence_exact",
    "convergence_networks", "convergence_rates", "convergence_sizes", "convergence_steps", "divergences",
    "fedct_fashion", "gpu", "linear128", "mixed16", "networks", "reference_size_and_source", "regression_by_place",
    "ring16", "sizes", "speech_by_speaker", "systems64", "text_150_classes",
]  # fmt: skip


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("SCRATCH", "/scratch/me")
    return tmp_path


def read(text, encoding="utf-8"):
    Path("this.flags").write_bytes(text.encode(encoding))
    return expand_flag_files(["--flagfile=this.flags"])


@pytest.mark.parametrize("text", [
    "--output_dir=runs/one --rounds=50 --devices=4",
    "--output_dir='my runs/one' --topology=\"ring\"",
    "'--output_dir=my runs' -seed=4",
    "--output_dir=runs/a#1",
    "--output_dir=$SCRATCH/runs --data_dir=\"${SCRATCH}/data\" --target_column='$SCRATCH'",
    r"--output_dir=my\ runs --resume",
])  # fmt: skip
def test_a_flag_file_means_what_a_shell_understands(text):
    """Compared with Python's own reader of shell syntax; it knows no variables, and no `#` within a word."""
    plain = text.replace("'$SCRATCH'", "'$'").replace("${SCRATCH}", "/scratch/me").replace("$SCRATCH", "/scratch/me")
    assert read(text) == [word.replace("=$", "=$SCRATCH") for word in shlex.split(plain)]


@pytest.mark.parametrize(
    ("text", "flags"),
    [
        ("--target_column=median house value", ["--target_column=median house value"]),
        ("--target_column=driver's age", ["--target_column=driver's age"]),
        ("--dataset=http://x", ["--dataset=http://x"]),
        ("--output_dir=“my runs” --data_dir=‘my data’", ["--output_dir=my runs", "--data_dir=my data"]),
        ("--data_dir=C:\\data\\\n--rounds=5", ["--data_dir=C:\\data", "--rounds=5"]),
        ("--models=linear,\\\nmlp \\\n  --rounds=5", ["--models=linear,mlp", "--rounds=5"]),
        ("--rounds=5 ^\n--devices=4 `\n--seed=1", ["--rounds=5", "--devices=4", "--seed=1"]),
        ("--rounds=5 \\\n# --devices=4 \\\n--seed=1", ["--rounds=5", "--seed=1"]),
    ],
)
def test_other_ways_to_write_values_and_lines(text, flags):
    assert read(text) == flags


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_windows_encodings_and_line_ends(encoding):
    assert read("--rounds=5\r\n--target_column=Größe\r\n", encoding) == ["--rounds=5", "--target_column=Größe"]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("\n--rounds 5", "line 2: '--rounds 5' is not a flag; write --name=value"),
        ("--rounds=5 --devices 4", "'--devices 4' is not a flag"),
        ("--output_dir=runs —rounds=5", "'—rounds=5' is not a flag"),
        ("python train.py --rounds=5", "'python train.py' is not a flag"),
        ('--output_dir="runs', 'the quote " is not closed'),
        ("--output_dir=$NOWHERE/runs", "$NOWHERE is not an environment variable that is set"),
        ("--output_dir=runs/$(date)", "$( is not"),
    ],
)
def test_a_line_that_is_no_flag_is_named(text, message):
    with pytest.raises(InputError) as error:
        read(text)
    assert message in str(error.value)


def test_flag_files_of_ddjax_are_found_by_name_from_any_folder():
    assert set(bundled_flag_files()) >= set(RELEASED)
    for name in RELEASED:
        ways = [name, f"{name}.flags"]
        first, *others = (expand_flag_files([f"--flagfile={way}"]) for way in ways)
        assert first
        assert all(other == first for other in others)
    with pytest.raises(InputError, match="did you mean 'ring16'"):
        expand_flag_files(["--flagfile=rign16"])
    with pytest.raises(InputError, match=r"'mine.flags' cannot be read: (No such file|File not found)"):
        expand_flag_files(["--flagfile=mine.flags"])


@pytest.mark.parametrize("name", ["ring16", "ring16.flags"])
def test_a_users_file_of_that_name_wins(name):
    Path("sizes").mkdir()  # a folder is no file
    Path(name).write_text("--rounds=7", "utf-8")
    assert expand_flag_files(["--flagfile=ring16"]) == ["--rounds=7"]
    assert "--devices=8,32,128,512,1024" in expand_flag_files(["--flagfile=sizes"])


def test_a_file_names_another_file_beside_it(folder, monkeypatch):
    (folder / "base.flags").write_text("--rounds=7", "utf-8")
    (folder / "more.flags").write_text("--flagfile=base.flags --include=mine.py --include=missing.py", "utf-8")
    (folder / "mine.py").touch()
    assert expand_flag_files(["--flagfile=more.flags"]) == ["--rounds=7", "--include=mine.py", "--include=missing.py"]
    (folder / "elsewhere").mkdir()
    monkeypatch.chdir(folder / "elsewhere")
    expected = ["--rounds=7", f"--include={folder / 'mine.py'}", "--include=missing.py"]
    assert expand_flag_files(["--flagfile=../more.flags"]) == expected


@pytest.mark.parametrize(
    ("arguments", "value"),
    [
        (["--audit", "--seeds=2"], "true"),
        (["--audit"], "true"),
        (["--noaudit"], "false"),
        (["--audit", "false,true"], "false,true"),
        (["--audit=false"], "false"),
    ],
)
def test_switches_of_a_sweep_need_no_value(arguments, value):
    command_line = parse_command_line(setting_fields(SweepSettings) | list_fields(), ["sweep", *arguments])
    assert command_line.values["audit"] == value
    assert command_line.present >= {"audit"}
    assert command_line.arguments == []


@pytest.mark.slow
def test_another_system_runs_with_the_settings_of_a_published_experiment(capfd, tmp_path):
    quick = ["--dataset=digits", "--models=linear", "--devices=5", "--rounds=1", "--eval_every=1"]
    quick += ["--checkpoint_every=1", f"--output_dir={tmp_path / 'run'}"]
    assert train.main(["train.py", "--flagfile=defd", "--algorithm=dsgd", *quick]) == 0
    output = capfd.readouterr().out
    assert "not used:  --activation\n" in output
    assert "--mixing=choco, because" in output
    assert train.main(["train.py", "--resume", "--flagfile=defd", *quick]) == 2
    assert "--algorithm=choco: the run had dsgd; a flag file sets --algorithm\n" in capfd.readouterr().err
    narrowed = cells("--flagfile=niid_adult", "--algorithm=fedavg", "--dataset=digits")
    assert {cell.settings.algorithm for cell in narrowed} == {"fedavg"}
    # Without a replacement, a file that contradicts itself is refused as before.
    with pytest.raises(InputError, match="no run uses --proximal_weight"):
        cells("--algorithm=fedavg", "--proximal_weight=0.1")


def test_a_file_replaces_what_stands_before_it(capfd):
    for arguments, note in (
        (["--rounds=7", "--flagfile=ring16"], "note: --flagfile comes after --rounds=7, and overrides it\n"),
        (["--flagfile=ring16", "--rounds=7", "--learning_rate=0.050"], ""),
    ):
        parse_command_line(setting_fields(Settings), ["", *arguments])
        assert capfd.readouterr().err == note
    with pytest.raises(InputError, match="--seeds is a flag of"):
        parse_command_line(setting_fields(Settings), ["", "--flagfile=niid_adult", "--algorithm=fedavg"])


def test_the_flag_files_of_papers_withhold_no_reference_set_that_nobody_uses():
    withholding = []
    for name in bundled_flag_files():
        if "github.com" not in (PUBLISHED / f"{name}.flags").read_text("utf-8"):
            continue
        flags = dict(flag[2:].split("=", 1) for flag in expand_flag_files([f"--flagfile={name}"]))
        entries = [ALGORITHMS.parse(spec).entry for spec in flags["algorithm"].split(",")]
        if flags.get("reference_dataset") != "none" and not any(map(learns_from_reference, entries)):
            withholding.append(name)
    assert withholding == []
