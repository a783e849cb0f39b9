"""The description that `setup.py` makes from README for a package index."""

import runpy
import sys
from pathlib import Path
from unittest import mock

ROOT = Path(__file__).parents[1]
README = """# Title

See the [manual](docs/index.md) and [JAX](https://jax.dev).

| ![One figure](docs/one.png) | ![Another, with 8 devices](docs/two.png) |
|---|---|

*A caption with a [link](docs/results.md),
on two lines.*

*Italic* text stays.

![A single figure](docs/three.png)

**Bold** text stays.
"""


def describe(folder, monkeypatch):
    setuptools = mock.Mock()
    monkeypatch.setitem(sys.modules, "setuptools", setuptools)
    monkeypatch.chdir(folder)
    runpy.run_path(str(ROOT / "setup.py"))
    return setuptools.setup.call_args.kwargs["long_description"]


def test_figures_go_with_their_captions_and_local_links_become_text(tmp_path, monkeypatch):
    (tmp_path / "README.md").write_text(README, "utf-8")
    expected = "# Title\n\nSee the manual and [JAX](https://jax.dev).\n\n*Italic* text stays.\n\n**Bold** text stays.\n"
    assert describe(tmp_path, monkeypatch) == expected


def test_nothing_remains_of_the_figures_of_readme(monkeypatch):
    description = describe(ROOT, monkeypatch)
    assert "pip install" in description
    for remnant in ("| !", "![", "](docs/", "right figure"):
        assert remnant not in description
