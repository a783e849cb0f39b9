"""Each test belongs to exactly one part of CI, and a run of CI says which parts it left out."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from testlib.commands import posix_only

ROOT = Path(__file__).parents[1]
TESTS = """
import pytest

def test_quick(): ...

@pytest.mark.slow
def test_slow(): ...

@pytest.mark.second_tier("docs")
@pytest.mark.parametrize("case", [0, pytest.param(1, marks=pytest.mark.second_tier("exhaustive"))])
def test_page(case): ...
"""


def collect(folder, source, *options):
    (folder / "test_it.py").write_text(source, "utf-8")
    command = [sys.executable, "-m", "pytest", "-p", "testlib.tiers", "-m", "not slow", "--co", "-q", *options]
    variables = {"PYTHONPATH": str(ROOT / "tests"), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_ADDOPTS": ""}
    done = subprocess.run(command, cwd=folder, env=os.environ | variables, capture_output=True, text=True, timeout=60)
    return re.findall(r"::test_(\S+)", done.stdout), done.stderr


def test_the_parts_divide_all_tests_among_themselves(tmp_path):
    parts = [collect(tmp_path, TESTS, f"--part={part}")[0] for part in ("first", "docs", "exhaustive")]
    assert parts == [["quick", "slow"], ["page[0]", "page[1]"], []]
    assert collect(tmp_path, TESTS, "--full")[0] == ["quick", "slow", "page[0]", "page[1]"]
    assert collect(tmp_path, TESTS)[0] == ["quick"]


def test_a_part_that_would_never_run_the_test_is_refused(tmp_path):
    assert "names no part" in collect(tmp_path, TESTS.replace("docs", "versions"))[1]


@posix_only
def test_a_run_reports_its_failures_and_the_parts_that_it_left_out(tmp_path):
    (tmp_path / ".ci/parts").mkdir(parents=True)
    script = shutil.copy(ROOT / ".ci/run", tmp_path / ".ci")
    for name, command in {"first": "true", "broken": "false", "docs": "true"}.items():
        (tmp_path / ".ci/parts" / name).write_text(command, "utf-8")
    (tmp_path / "micromamba").touch(0o755)

    def run(*arguments):
        variables = {"PATH": f"{tmp_path}:{os.environ['PATH']}"}
        done = subprocess.run(["bash", script, *arguments], env=variables, capture_output=True, text=True, timeout=60)
        return done.returncode, re.sub(r"CI: | in \d+ s", "", done.stdout).splitlines()

    assert run() == (0, ["part first passed", "parts left out: broken docs"])
    assert run("--full") == (1, ["part first passed", "part broken FAILED", "part docs passed", "parts left out: none"])
    assert run("doc") == (2, [])


@pytest.mark.slow
def test_the_check_of_a_machine_names_the_hardware_and_takes_a_cpu_only_on_request(launch):
    def collect_check(platforms):
        command = [sys.executable, "-m", "pytest", "--accelerator", "--co", "-q", "tests/algorithms/test_fedavg.py"]
        process = launch(command, cwd=ROOT, env=os.environ | {"JAX_PLATFORMS": platforms, "PYTEST_ADDOPTS": ""})
        return *process.communicate(), process.returncode

    output, _, code = collect_check("cpu")
    assert (code, output.startswith("hardware: 1 x cpu")) == (0, True)
    assert re.findall(r"::test_(\S+)", output) == ["fedavg_is_the_algorithm_box_in_numpy"]
    _, errors, code = collect_check("cpu,cpu")  # like an unset variable on a machine without accelerators
    assert (code, errors.count("\n"), "JAX finds no GPU or TPU" in errors) == (2, 1, True)
