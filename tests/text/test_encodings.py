"""A text file is opened with an encoding, because the default depends on the system."""

import ast
import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]


def lacks_encoding(call):
    keywords = {keyword.arg: keyword.value for keyword in call.keywords}
    is_method = isinstance(call.func, ast.Attribute)
    name = call.func.attr if is_method else getattr(call.func, "id", "")
    if "encoding" in keywords:
        return False
    if is_method and name in ("read_text", "write_text"):
        return len(call.args) == (name == "write_text")
    modes = call.args[:1] if is_method else call.args[1:2]
    mode = modes[0] if modes else keywords.get("mode", ast.Constant("r"))
    return name == "open" and bool(re.fullmatch(r"[rwax]t?\+?", str(getattr(mode, "value", ""))))


def find_faults(source):
    return [node for node in ast.walk(ast.parse(source)) if isinstance(node, ast.Call) and lacks_encoding(node)]


def test_the_check_tells_text_from_bytes():
    wrong = "open(x)", "open(x, 'w')", "x.open('a+', newline='')", "x.open()", "x.read_text()", "x.write_text(y)"
    right = "open(x, 'rb')", "x.open('wb')", "Image.open(x)", "x.read_text('utf-8')", "open(x, encoding='utf-8')"
    assert [line for line in (*wrong, *right) if find_faults(line)] == [*wrong]


@pytest.mark.parametrize("folder", ["ddjax", "scripts", "examples", "benchmarks", "docs", "tests"])
def test_no_text_file_is_opened_without_an_encoding(folder):
    paths = [path for path in (ROOT / folder).rglob("*.py") if "released" not in path.parts]
    assert not [f"{path}:{call.lineno}" for path in paths for call in find_faults(path.read_text("utf-8"))]
