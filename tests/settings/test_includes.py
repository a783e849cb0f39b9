"""Files for `--include` that import modules from their own folder."""

import hashlib
import sys

import pytest

from ddjax.errors import InputError
from ddjax.settings.extensions import include_digests, include_files


@pytest.fixture(autouse=True)
def _imports(monkeypatch):
    """Modules and paths that a test adds are removed before the next test."""
    monkeypatch.setattr(sys, "modules", sys.modules)
    known = set(sys.modules)
    yield
    for name in set(sys.modules) - known:
        del sys.modules[name]


def write(folder, **modules):
    """Write modules into a folder, and return the path of the first one."""
    folder.mkdir(exist_ok=True)
    for name, content in modules.items():
        path = folder.joinpath(*name.split("__")).with_suffix(".py")
        path.parent.mkdir(exist_ok=True)
        path.write_text(content, "utf-8")
    return str(folder / f"{next(iter(modules))}.py")


def test_each_file_gets_the_modules_of_its_folder(tmp_path):
    """Also if two folders have modules of one name, or a module is called like one that is installed."""
    files = [
        write(tmp_path / name, **{f"mine_{name}": "import helpers, mailbox\nVALUE = helpers.VALUE + mailbox.VALUE\n"},
              helpers=f"VALUE = {value}\n", mailbox="VALUE = 100\n")
        for name, value in (("a", 1), ("b", 2))
    ]  # fmt: skip
    include_files(files)
    included = [module for name, module in sys.modules.items() if name.startswith("ddjax_include_mine")]
    assert [module.VALUE for module in included] == [101, 102]


def test_a_change_of_any_imported_module_changes_the_digest(tmp_path, tmp_path_factory):
    """Also if an earlier entry of `sys.path` has an unrelated folder with the name of the file's package."""
    elsewhere = tmp_path_factory.mktemp("elsewhere")
    (elsewhere / "parts").mkdir()
    sys.path.append(str(elsewhere))
    modules = {
        "mine": "import numpy\nfrom helpers import x\nimport parts.deep\n",
        "helpers": "x = 1\n",
        "parts__deep": "from . import deeper\n",
        "parts__deeper": "def later():\n    import late\n",
        "late": "",
        "other": "",
    }
    path = write(tmp_path, **modules)
    seen = {include_digests([path])}
    for name in modules:
        write(tmp_path, **{name: modules[name] + "# changed\n"})
        seen.add(include_digests([path]))
    assert len(seen) == len(modules)  # `other` is not imported


def test_a_file_without_such_imports_has_the_digest_of_earlier_versions(tmp_path):
    """Of its content alone, although ddjax and scripts are beside it, as in a clone."""
    content = "import sys\nimport numpy\nimport ddjax.mixing\n"
    path = write(tmp_path, mine=content, ddjax__mixing="", sys="", numpy="")
    assert include_digests([path]) == f"mine.py:{hashlib.sha256(content.encode()).hexdigest()[:12]}"


@pytest.mark.parametrize(
    ("helpers", "message"),
    [("x = 1 / 0\n", "division by zero (helpers.py, line 1)"), ("\nx = (\n", "never closed (helpers.py, line 2)")],
)
def test_a_mistake_in_an_imported_module_is_located(tmp_path, helpers, message):
    path = write(tmp_path, mine="\n\nimport helpers\n", helpers=helpers)
    with pytest.raises(InputError) as error:
        include_files([path])
    assert message in str(error.value)
