"""Every command and every Python block of the manual, in the order of its page.

The quick tests only check the syntax and the settings. Those of the part `docs` run each command as it is printed, with
fewer rounds, and each Python block at a small size.
"""

import importlib
import re
import sys
from functools import partial
from pathlib import Path

import pandas as pd
import pytest
from testlib.commands import cells, settings
from testlib.manual import (
    MANUAL,
    NOT_RUN,
    ROOT,
    file_name,
    shrink,
    shrink_block,
    shrink_keywords,
    shrink_script,
    shrink_study,
    split_command,
    steps,
    write_inputs,
)

import ddjax
from ddjax.cli import new
from ddjax.cli.advise import advice_fields
from ddjax.cli.features import FeatureSettings
from ddjax.cli.flags import included_files, parse_command_line
from ddjax.cli.plots import PlotSettings
from ddjax.cli.predict import PredictSettings
from ddjax.cli.report import ReportSettings
from ddjax.extensions.benchmarks.settings import BenchmarkSettings, benchmark_fields, expand_cases
from ddjax.settings.checks import check_settings
from ddjax.settings.extensions import include_files
from ddjax.settings.parameters import setting_fields
from ddjax.studies.running import plan_study
from ddjax.studies.settings import study_fields

WITH_STEPS = [page for page in MANUAL if any(steps(page))]
INLINE_COMMAND = re.compile(r"`(ddjax \w+(?: --\w+=[^` …]+)+)`")
WITH_COMMANDS = [page for page in MANUAL if page in WITH_STEPS or INLINE_COMMAND.search(page.read_text("utf-8"))]
# Packages that the extra `test` lacks.
NEEDS = {"pytorch": ["torch"], "federated_tutorial": ["torch"], "pretrained": ["torch", "transformers", "peft"]}
OTHER_SETTINGS = {
    "report": ReportSettings,
    "plots": PlotSettings,
    "predict": PredictSettings,
    "features": FeatureSettings,
}


def page_id(page):
    return str(page.relative_to(ROOT))


@pytest.fixture
def folder(page, tmp_path, monkeypatch):
    """An empty current folder, from which a page can import its own files."""
    for package in NEEDS.get(page.stem, ()):
        pytest.importorskip(package)
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    yield
    for path in tmp_path.glob("*.py"):
        sys.modules.pop(path.stem, None)


def check_command(command, arguments):
    """Read a command as ddjax would, without its data; raise `InputError` if ddjax refuses it."""
    include_files(included_files(arguments))
    line = ["", *arguments]
    if command == "train":
        settings(*arguments).check()
        if not any(argument.startswith("--flagfile") for argument in arguments):  # a run drops what it does not use
            check_settings(settings(*arguments))
    elif command == "sweep":
        assert cells(*arguments)
    elif command == "advise":
        parse_command_line(advice_fields(), line)
    elif command == "convergence":
        assert plan_study(parse_command_line(study_fields(), line), print)
    elif command == "status":
        assert len(parse_command_line({}, line).arguments) == 1
    elif command == "new":
        assert new.main(["ddjax new", *arguments]) == 0
    elif command == "benchmark":
        assert expand_cases(parse_command_line(benchmark_fields(), [*line, "--baseline="]).take(BenchmarkSettings))
    else:
        parse_command_line(setting_fields(OTHER_SETTINGS[command]), line)


@pytest.mark.usefixtures("folder")
@pytest.mark.parametrize(
    "page",
    [pytest.param(page, marks=[pytest.mark.slow] * (page.stem in NEEDS)) for page in WITH_COMMANDS],
    ids=page_id,
)
def test_the_settings_and_the_syntax_of_a_page_are_valid(page):
    Path("a9a").write_text("+1 1:1\n", "utf-8")  # ddjax recognizes a path without an ending by its content
    for kind, text, runs in steps(page):
        if kind == "file":
            Path(file_name(text)).write_text(text, "utf-8")
        elif kind == "python":
            compile(text, page.name, "exec")
        elif command := split_command(text):
            check_command(*command)
        elif not shrink_script(text):
            assert not runs, f"no test can run {text!r}; give the reason in NOT_RUN"
    for text in INLINE_COMMAND.findall(page.read_text("utf-8")):
        check_command(*split_command(text))


@pytest.mark.second_tier("docs")
@pytest.mark.usefixtures("folder", "sketched")
@pytest.mark.parametrize("page", WITH_STEPS, ids=page_id)
def test_a_page_runs(page, monkeypatch, launch):
    def small(function, **keywords):
        return function(**shrink_keywords(keywords, sweeping=function.__name__ == "sweep"))

    for name in ("train", "sweep"):
        monkeypatch.setattr(ddjax, name, partial(small, getattr(ddjax, name)))
    study = ddjax.convergence
    monkeypatch.setattr(ddjax, "convergence", lambda **keywords: study(**shrink_study(keywords)))
    write_inputs(page)
    names = {"__name__": "example"}
    for kind, text, _ in filter(lambda step: step.runs, steps(page)):
        if kind == "file":
            Path(file_name(text)).write_text(text, "utf-8")
            importlib.invalidate_caches()
        elif kind == "python":
            exec(shrink_block(text), names)
        else:  # in a process of its own, which uses all cores, whereas this one has a single JAX device
            command = split_command(text)
            arguments = ["-m", "ddjax", command[0], *shrink(*command)] if command else shrink_script(text)
            process = launch([sys.executable, *arguments])
            _, errors = process.communicate()
            assert process.returncode == 0, f"{text}: {errors}"


@pytest.mark.second_tier("docs")
@pytest.mark.usefixtures("folder")
@pytest.mark.parametrize("page", [ROOT / "docs/experiments.md"], ids=page_id)
def test_an_absl_script_adds_a_flag_to_those_of_a_sweep(page, launch):
    for step in filter(lambda step: step.kind == "file", steps(page)):
        Path(file_name(step.text)).write_text(step.text, "utf-8")
    flags = ["--flagfile=linear.flags", "--doublings=1", "--algorithm=local", "--rounds=1", "--seeds=1"]
    process = launch([sys.executable, "device_sweep.py", *flags, "--output_dir=sweep"])
    _, errors = process.communicate()
    assert process.returncode == 0, errors
    results = pd.read_csv("sweep/results.csv")
    assert ({*results.devices}, {*results.models}) == ({8, 16}, {"linear"})


@pytest.mark.parametrize("pattern", NOT_RUN)
def test_nothing_is_excused_in_vain(pattern):
    texts = [*(step.text for page in MANUAL for step in steps(page)), *(page.read_text("utf-8") for page in MANUAL)]
    assert any(re.search(pattern, text, re.MULTILINE) for text in texts)
