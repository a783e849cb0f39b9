"""The notebooks of the docs, which the build of the site executes."""

import json
import re
from pathlib import Path

import pytest

DOCS = Path(__file__).parents[2] / "docs"
NOTEBOOKS = sorted(DOCS.glob("**/*.ipynb"))


def sources(notebook, kind):
    cells = json.loads(notebook.read_text("utf-8"))["cells"]
    return ["".join(cell["source"]) for cell in cells if cell["cell_type"] == kind]


@pytest.mark.parametrize("notebook", NOTEBOOKS, ids=lambda notebook: notebook.stem)
def test_a_notebook_has_no_outputs_a_title_and_a_place_in_the_site(notebook):
    for cell in json.loads(notebook.read_text("utf-8"))["cells"]:
        assert not cell.get("outputs")
        assert cell.get("execution_count") is None
    title = re.match(r"# (.+)\n", sources(notebook, "markdown")[0])[1]
    assert f"- {title}: {notebook.relative_to(DOCS)}\n" in (DOCS.parent / "mkdocs.yml").read_text("utf-8")


def test_the_build_of_the_site_executes_notebooks_and_fails_with_them():
    settings = (DOCS.parent / "mkdocs.yml").read_text("utf-8").partition("  - mkdocs-jupyter:\n")[2].splitlines()
    assert NOTEBOOKS
    assert {"      execute: true", "      allow_errors: false"} <= set(settings)


def test_the_pages_that_notebooks_name_exist():
    text = "".join(cell for notebook in NOTEBOOKS for cell in sources(notebook, "markdown"))
    paths = re.findall(r"`((?:docs|scripts)/[\w./]+)`", text)
    assert paths
    assert [path for path in paths if not (DOCS.parent / path).exists()] == []
