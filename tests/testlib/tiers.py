"""The plugin of pytest that selects a tier or a part of the tests.

A test belongs to the first tier, unless its nearest marker `second_tier(PART)` names a file in `.ci/parts`.
"""

from pathlib import Path

import pytest

_TESTS = Path(__file__).parents[1]
_QUICK = {_TESTS / line for line in (_TESTS / "quick.txt").read_text("utf-8").splitlines() if not line.startswith("#")}
_DEFAULT_MARKERS = "not slow"  # as in pyproject.toml
# Only the scripts that call `run_tests` select tests by their marker.
PARTS = sorted(script.name for script in _TESTS.parent.glob(".ci/parts/*") if "run_tests " in script.read_text("utf-8"))


def pytest_addoption(parser):
    parser.addoption("--part", choices=PARTS, help="run all tests of the first tier, or of one part of the second tier")
    parser.addoption("--full", action="store_true", help="run all tests of both tiers")


def _checks_accelerator(config):
    return config.getoption("accelerator", False)  # an option of the plugin `backends`


def pytest_configure(config):
    choices = [config.option.part, config.option.full, _checks_accelerator(config)]
    if sum(map(bool, choices)) > 1:
        raise pytest.UsageError("give only one of --part, --full and --accelerator")
    if any(choices) and config.option.markexpr == _DEFAULT_MARKERS:
        config.option.markexpr = ""


def _is_quick(config):
    """Return whether the command chooses no tests itself."""
    is_default = config.option.markexpr == _DEFAULT_MARKERS and not config.option.keyword
    return is_default and config.args_source is pytest.Config.ArgsSource.TESTPATHS


def pytest_report_header(config):
    if _is_quick(config):
        return "only the files in tests/quick.txt; --part=first runs the first tier, and --full runs all tests"
    if config.option.part or config.option.full or _checks_accelerator(config):
        return []
    return "only tests of the first tier; --full adds the slow tests and the second tier"


def pytest_ignore_collect(collection_path, config):
    if not collection_path.match("test_*.py"):
        return None
    if _checks_accelerator(config):  # other files may import libraries that take the GPU's memory
        return "mark.accelerator" not in collection_path.read_text("utf-8") or None
    return (_is_quick(config) and collection_path not in _QUICK) or None


def _find_part(item):
    marker = item.get_closest_marker("second_tier")
    if not marker:
        return "first"
    if len(marker.args) != 1 or marker.args[0] not in {*PARTS} - {"first"}:
        raise pytest.UsageError(f"{item.nodeid}: second_tier{marker.args} names no part in .ci/parts that runs tests")
    return marker.args[0]


def pytest_collection_modifyitems(config, items):
    if _checks_accelerator(config):
        deselect(config, items, lambda item: not item.get_closest_marker("accelerator"))
        return
    chosen = PARTS if config.option.full else [config.option.part or "first"]
    deselect(config, items, lambda item: _find_part(item) not in chosen)


def deselect(config, items, is_left_out):
    config.hook.pytest_deselected(items=[*filter(is_left_out, items)])
    items[:] = [item for item in items if not is_left_out(item)]
