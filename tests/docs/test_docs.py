"""Pages and flag files: links lead somewhere, tables are complete, and flag files are valid."""

import inspect
import json
import re
import runpy
from pathlib import Path

import pytest
from testlib.commands import cells
from testlib.manual import ROOT, blocks
from testlib.reference_names import RELEASED, list_reference_names
from testlib.samples import sample

import ddjax
from ddjax.algorithms import ALGORITHMS
from ddjax.cli.flags import parse_command_line
from ddjax.data import PARTITIONS
from ddjax.experiments.construction.profiles import PROFILES
from ddjax.extensions.benchmarks.settings import BenchmarkSettings, benchmark_fields, expand_cases
from ddjax.mixing import ATTACKS, COMPRESSORS, MIXERS
from ddjax.models import MODELS
from ddjax.networks import TOPOLOGIES
from ddjax.networks.weights import MIXING_WEIGHTS
from ddjax.settings.flag_files import PUBLISHED, bundled_flag_files
from ddjax.studies.running import plan_study
from ddjax.studies.settings import study_fields

PAGES = [*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md")]
NOTEBOOKS = sorted(ROOT.glob("docs/**/*.ipynb"))


def content(page):
    """The text of a page without its code blocks; of a notebook, that of its Markdown cells."""
    text = page.read_text("utf-8")
    if page.suffix == ".md":
        return re.sub(r"^```.*?^```", "", text, flags=re.MULTILINE | re.DOTALL)
    return "\n".join("".join(cell["source"]) for cell in json.loads(text)["cells"] if cell["cell_type"] == "markdown")


def headings(page):
    """The names by which links find the headings of a page."""
    lines = re.findall(r"^#+ (.+)$", content(page), re.MULTILINE)
    objects = re.findall(r"^::: (\S+)$", content(page), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", line.lower()).replace(" ", "-") for line in lines} | {*objects}


@pytest.mark.parametrize("page", PAGES + NOTEBOOKS, ids=lambda page: str(page.relative_to(ROOT)))
def test_what_a_page_points_to_is_there(page):
    for link in re.findall(r"\]\(([^)\s]+)\)", content(page)):
        if not link.startswith("http"):
            path, _, heading = link.partition("#")
            target = page.parent / path if path else page
            assert target.exists(), link
            assert not heading or heading in headings(target), link
    assert set(re.findall(r"scripts/flags/([a-z_0-9]+)\.flags", content(page))) <= set(bundled_flag_files())


def test_the_reference_of_settings_has_every_keyword_with_its_default():
    page = (ROOT / "docs/reference/settings.md").read_text("utf-8")
    keywords = {*inspect.signature(ddjax.train).parameters, *inspect.signature(ddjax.sweep).parameters}
    assert keywords - {*re.findall(r"^\| `--(\w+)`", page, re.MULTILINE)} == {"callbacks", "flagfile", "verbose"}
    assert "| `--rounds` | `3000` |" in page


def test_the_table_of_supported_features_has_every_algorithm():
    table = (ROOT / "docs/reference/support.md").read_text("utf-8")
    assert sorted(re.findall(r"`(\w+)`(?=,| \|)", table.partition("|---")[2])) == sorted(ALGORITHMS.own)


@pytest.mark.parametrize("algorithm", sample(ALGORITHMS.own, 0, slow=8))
def test_an_algorithm_supports_the_features_of_its_row(algorithm):
    marks = runpy.run_path(str(ROOT / "docs/support.py"))["format_marks"](algorithm)
    table = (ROOT / "docs/reference/support.md").read_text("utf-8").partition("|---")[2]
    (row,) = [line for line in table.splitlines() if f"`{algorithm}`" in line]
    assert row.endswith(f"` {marks}"), "run docs/generate_reference.py"


@pytest.mark.parametrize(
    "name", ["settings", "hooks", "flag_files", pytest.param("support", marks=pytest.mark.second_tier("docs"))]
)
def test_a_generated_page_is_up_to_date(name):
    page = runpy.run_path(str(ROOT / "docs/generate_reference.py"))["PAGES"][name]()
    assert (ROOT / f"docs/reference/{name}.md").read_text("utf-8").startswith(page), "run docs/generate_reference.py"


def test_the_stored_help_is_up_to_date():
    text = runpy.run_path(str(ROOT / "docs/generate_reference.py"))["help_file"]()
    assert (ROOT / "ddjax/cli/help.json").read_text("utf-8") == text, "run docs/generate_reference.py"


def test_the_keywords_for_editors_are_up_to_date():
    text = runpy.run_path(str(ROOT / "docs/generate_reference.py"))["keywords_file"]()
    assert (ROOT / "ddjax/api/keywords.py").read_text("utf-8") == text, "run docs/generate_reference.py"


def test_the_gallery_has_every_example():
    text = (ROOT / "docs/examples.md").read_text("utf-8")
    for script in ROOT.glob("examples/*.py"):
        assert f'--8<-- "examples/{script.name}"' in text


def test_the_tutorial_is_short():
    assert len(blocks(ROOT / "docs/federated_tutorial.md", "python")[0].splitlines()) <= 25


def test_the_readme_is_short():
    assert len((ROOT / "README.md").read_text("utf-8").splitlines()) <= 90


def entries(registry):
    """The entries of ddjax; other tests may have registered further ones."""
    return [entry for entry in registry.entries() if entry.build.__module__.startswith("ddjax.")]


def test_the_reference_has_every_public_function():
    pages = "".join(page.read_text("utf-8") for page in ROOT.glob("docs/reference/*.md"))
    lines = set(re.findall(r"^::: \S+$", pages, re.MULTILINE))
    shown = {line.rsplit(".", 1)[1] for line in lines}
    assert {name for name in ddjax.__all__ if callable(getattr(ddjax, name))} <= shown
    parts = [entry.build for registry in (ALGORITHMS, MIXERS, COMPRESSORS) for entry in entries(registry)]
    # A builder that only parses its arguments is private, and the reference shows the function that it calls.
    public = [part for part in parts if not part.__name__.startswith("_")]
    assert {part.__name__ for part in public} <= shown


def test_the_changelog_names_all_that_has_left_the_reference_since_the_last_release():
    newest = (ROOT / "CHANGELOG.md").read_text("utf-8").split("\n## ")[1]
    entries = [{*re.findall(r"\w+", " ".join(re.findall(r"`(.+?)`", line)))} for line in newest.splitlines()]
    removed = {*RELEASED.read_text("utf-8").split()} - list_reference_names()
    owners_and_names = {name: {*re.findall(r"\w+", name)[-2:]} for name in removed}
    assert not [name for name, words in owners_and_names.items() if not any(words <= entry for entry in entries)]


def test_the_flag_files_that_the_manual_names_exist_and_need_no_further_flags():
    for page in ROOT / "README.md", ROOT / "docs/results.md":
        for name, further in re.findall(r"--flagfile=(\w+)([^`\n]*)", page.read_text("utf-8")):
            assert name in bundled_flag_files()
            assert {*re.findall(r"--(\w+)", further)} <= {"output_dir"}, name


@pytest.mark.parametrize(
    ("registry", "page"),
    [
        *((ALGORITHMS, "algorithms"), (PARTITIONS, "partitions"), (MODELS, "models"), (ATTACKS, "robustness")),
        *((registry, "communication") for registry in (MIXERS, COMPRESSORS, TOPOLOGIES, MIXING_WEIGHTS, PROFILES)),
    ],
    ids=lambda value: getattr(value, "kind", value),
)
def test_the_manual_has_every_part(registry, page):
    text = (ROOT / f"docs/{page}.md").read_text("utf-8")
    names = set(re.findall(r"`(\w+)[`:]", text))
    assert {entry.name for entry in entries(registry)} <= names


@pytest.mark.parametrize("name", bundled_flag_files())
def test_flag_files_are_understood(name, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("a9a").write_text("+1 1:1\n", "utf-8")  # ddjax recognizes a path without an ending by its content
    line, text = ["", f"--flagfile={name}"], (PUBLISHED / f"{name}.flags").read_text("utf-8")
    if "ddjax benchmark" in text:
        assert expand_cases(parse_command_line(benchmark_fields(), [*line, "--baseline="]).take(BenchmarkSettings))
    elif "ddjax convergence" in text:
        assert plan_study(parse_command_line(study_fields(), line), print)
    else:
        assert cells(line[1])
