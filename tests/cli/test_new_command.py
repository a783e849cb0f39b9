"""The folder that `ddjax new` writes: it works as it is, and it begins with the algorithm of the manual."""

import ast
import re
import runpy
from pathlib import Path

import pytest
from testlib.commands import cells, one_line

from ddjax.cli import new
from ddjax.settings.extensions import include_files

ROOT = Path(__file__).parents[2]


def write(*words):
    return new.main(["ddjax new", *words])


@pytest.mark.second_tier("integration")
def test_the_folder_works_from_another_one(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    assert write("papers/Rare-SGD") == 0
    folder = tmp_path / "papers/rare_sgd"
    printed = capsys.readouterr().out
    for path in folder.iterdir():
        text = path.read_text("utf-8")
        assert "roximal" not in text, path
        for number, line in enumerate(text.splitlines(), 1):
            assert ("TODO" in line) == (f"  {path.name}:{number} " in printed), line
    include_files([folder / "rare_sgd.py"])
    algorithms = {cell.settings.algorithm for cell in cells("--flagfile=papers/rare_sgd/paper.flags")}
    assert {"rare_sgd", "dsgd"} < algorithms
    runs = cells("--algorithm=rare_sgd,dsgd", "--pull=0,0.5")
    assert [run.values["pull"] for run in runs] == [0, 0.5, None]


@pytest.mark.second_tier("integration")
def test_its_tests_pass(tmp_path, monkeypatch):
    assert write(str(tmp_path / "Lazy SGD")) == 0
    monkeypatch.syspath_prepend(tmp_path / "lazy_sgd")
    tests = runpy.run_path(str(tmp_path / "lazy_sgd/test_lazy_sgd.py"))
    checks = [test for name, test in tests.items() if name.startswith("test_")]
    assert len(checks) == 2
    for check in checks:
        check()


def test_the_method_is_the_algorithm_of_the_manual():
    """Apart from types and a title, which the manual leaves out for brevity."""

    def method(code):
        (function,) = (node for node in ast.parse(code).body if isinstance(node, ast.FunctionDef))
        function.decorator_list = []
        for node in ast.walk(function):
            if isinstance(node, ast.FunctionDef):
                node.returns = None
            elif isinstance(node, ast.arg):
                node.annotation = None
        return ast.unparse(function)

    (manual,) = re.findall(
        r"```python\n# proximal_dsgd\.py\n(.*?)```", (ROOT / "docs/extending.md").read_text("utf-8"), re.S
    )
    assert method((new._TEMPLATE / "proximal_dsgd.py").read_text("utf-8")) == method(manual)


@pytest.mark.parametrize(
    ("title", "name"),
    [
        ("FedSkip", "fedskip"),
        ("  Skip  SGD 2 ", "skip_sgd_2"),
        ("Σ-SGD", "σ_sgd"),
        ("U\u0308ber", "über"),
        ("proximal_dsgd", "proximal_dsgd"),
    ],
)
def test_titles_make_names(tmp_path, title, name):
    assert write(f"{tmp_path}/{title}") == 0
    compile((tmp_path / name / f"{name}.py").read_text("utf-8"), name, "exec")


@pytest.mark.parametrize(
    ("title", "message"),
    [
        ("", "usage: ddjax new NAME"),
        ("..", "'..' must begin with a letter"),
        ("~nobody/3PC", "'3PC' must begin with a letter"),
        ('a "b"\n', "must begin with a letter, and have only letters"),
        ("dsgd", "'dsgd' is an algorithm of ddjax"),
        *((word, f"'{word.lower()}' already has a meaning") for word in ("class", "torch", "json", "NumPy", "lambda")),
        ("Taken", "exists; choose another name or location"),
    ],
)
def test_other_names_are_refused_in_one_line(tmp_path, monkeypatch, capsys, title, message):
    monkeypatch.chdir(tmp_path)
    Path("taken").mkdir()
    assert write(title) == 2
    assert message in one_line(capsys)
    assert [path.name for path in tmp_path.rglob("*")] == ["taken"]


def test_the_project_is_created_in_the_output_dir(tmp_path):
    assert write("rare_sgd", f"--output_dir={tmp_path}") == 0
    assert (tmp_path / "rare_sgd/rare_sgd.py").is_file()
