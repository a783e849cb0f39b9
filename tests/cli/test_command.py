"""The command `ddjax`: its help, its mistakes, and the form in which messages name other commands."""

import re
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from ddjax import __version__
from ddjax.backend import commands
from ddjax.settings.settings import select_fields
from ddjax_command import main

ROOT = Path(__file__).parents[2]


@pytest.fixture
def call(monkeypatch, capsys):
    def call(*words):
        monkeypatch.setattr(sys, "argv", list(words))
        code = main()
        return code, *capsys.readouterr()

    return call


def test_help_and_version(call):
    code, out, err = call("/usr/bin/ddjax", "--help")
    assert (code, err) == (0, "")
    listed = [line.split()[1] for line in out.splitlines() if line.startswith("  ddjax ")]
    assert sorted(listed) == sorted(path.stem for path in ROOT.glob("scripts/*.py"))
    assert call("/usr/bin/ddjax") == (2, "", out)
    assert call("/usr/bin/ddjax", "--version") == (0, f"ddjax {__version__}\n", "")


def flags_in(text):
    return set(re.findall(r"^  --(\w+)", text, re.MULTILINE))


def test_help_of_each_command_fits_on_a_screen_and_names_the_rest(call):
    main = set()
    for script in ROOT.glob("scripts/*.py"):
        code, out, err = call("ddjax", script.stem, "--help")
        lines = out.splitlines()
        assert (code, err) == (0, "")
        assert len(lines) <= 45, script
        assert max(map(len, lines)) <= 110, script
        assert lines[2].startswith(f"  ddjax {script.stem} "), script  # the example
        main |= flags_in(out)
        every = call("ddjax", script.stem, "--helpfull")[1]
        assert {*re.findall(r"--(\w+)=", lines[2])} | flags_in(out) <= flags_in(every), script
        titles = re.findall(r"^([A-Z][\w ]+)(?: \(.*\))?:$", every.split("\n\n", 1)[1], re.MULTILINE)
        if flags_in(out) < flags_in(every):
            assert f"title: {', '.join(titles)}." in " ".join(out.split()), script
    assert select_fields(lambda field: field.is_main).keys() <= main


def test_help_of_a_command_with_few_flags_shows_all(call):
    assert flags_in(call("ddjax", "plots", "--help")[1]) == flags_in(call("ddjax", "plots", "--helpfull")[1]) - {
        "flagfile"
    }


def test_help_on_a_section_or_a_setting(call):
    every = call("ddjax", "train", "--helpfull")[1].strip().split("\n\n")
    sections = {text.partition(":")[0]: text + "\n" for text in every}
    for words in (["--help=privacy"], ["--help", "PRIVACY"], ["--devices=4", "--help=Privacy"]):
        assert call("ddjax", "train", *words) == (0, sections["Privacy"], "")
    assert call("ddjax", "train", "--help=local_training")[1] == sections["Local training"]
    assert flags_in(call("ddjax", "sweep", "--help=temperature")[1]) == {"temperature"}
    assert call("ddjax", "plots", "--help", "figure.png", "run") == call("ddjax", "plots", "--help")


@pytest.mark.parametrize("words", [["--help"], ["sweep", "--help"]])
def test_help_does_not_load_the_package(words):
    program = f"import sys, ddjax_command; sys.argv[1:] = {words}; ddjax_command.main(); print('jax' in sys.modules)"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert done.stdout.splitlines()[-1] == "False"


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["trian"], "did you mean 'train'?"),
        (["--devices=4"], "name the command before its flags, as in ddjax train --devices=4"),
        (["plots", "x.png"], "usage: "),
        (["train", "--devices=x"], "must be a whole number"),
        (["sweep", "--seeds=0,1"], "--seeds=0,1: must be a number of seeds; to list them, use --seed=0,1"),
        (["train", "--help=privat"], "unknown section 'privat'; did you mean 'privacy'?"),
    ],
)
def test_a_mistake_is_one_line(call, words, message):
    code, out, err = call("/usr/bin/ddjax", *words)
    assert (code, out, err.count("\n")) == (2, "", 1)
    assert message in err
    assert err.startswith(f"ddjax {words[0]}: " if words[0] in ("plots", "train", "sweep") else "ddjax: ")


@pytest.mark.parametrize(
    ("start", "plots", "speaker"),
    [
        ("ddjax train", "ddjax plots", "ddjax train"),
        ("/venv/bin/ddjax", "ddjax plots", "ddjax train"),
        ("/lib/ddjax/__main__.py", "python -m ddjax plots", "python -m ddjax train"),
        ("python -m ddjax train", "python -m ddjax plots", "python -m ddjax train"),
        ("scripts/train.py", "python scripts/plots.py", "train.py"),
        ("train.py", "ddjax plots", "ddjax train"),  # a user's program
    ],
)
def test_messages_name_commands_as_the_user_types_them(monkeypatch, start, plots, speaker):
    monkeypatch.setattr(commands, "_ROOT", Path.cwd())
    monkeypatch.setattr(commands, "sys", SimpleNamespace(argv=[start]))
    assert commands.command_invocation("plots") == plots
    assert commands.message_prefix("train") == speaker


@pytest.mark.parametrize(
    ("words", "line"),
    [
        (["ddjax sweep", "--dataset=my data.csv"], "ddjax sweep '--dataset=my data.csv'"),
        (["python -m ddjax sweep", "--seeds=2"], "python -m ddjax sweep --seeds=2"),
        (["scripts/sweep.py"], "python scripts/sweep.py"),
    ],
)
def test_a_recorded_command_can_be_typed_again(monkeypatch, words, line):
    monkeypatch.setattr(sys, "argv", words)
    assert commands.current_command_line() == line


def test_the_flag_of_another_tool_gets_a_suggestion(call):
    code, _, errors = call("ddjax", "train", "--lr=0.1")
    assert code == 2
    assert "Did you mean --learning_rate?" in errors
