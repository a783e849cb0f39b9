"""A plugin for `pytest -p time_limit`, without which CI would be cut off with no result on a slow machine.

No test starts after `DDJAX_TESTS_END`, in seconds since the epoch, and the summary lists the files with tests that were
left out. The first cases of each test function come before the further cases of any function.
`DDJAX_TESTS_SEED` shuffles the files, so that other commits leave out other tests.
"""

import collections
import os
import random
import time

import pytest

_END = float(os.environ["DDJAX_TESTS_END"])
_FIRST_CASES = 8
_REASON = "not run, because the time is up"


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(items):
    cases, seed = collections.Counter(), os.environ.get("DDJAX_TESTS_SEED", "")

    def rank(item):
        cases[function := item.nodeid.partition("[")[0]] += 1
        return cases[function] > _FIRST_CASES, random.Random(seed + function.partition("::")[0]).random()

    items.sort(key=rank)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup():
    if time.time() > _END:
        pytest.skip(_REASON)


def pytest_terminal_summary(terminalreporter):
    late = [report for report in terminalreporter.stats.get("skipped", ()) if _REASON in str(report.longrepr)]
    if late:
        terminalreporter.section(f"{len(late)} tests were {_REASON}")
        for file, count in sorted(collections.Counter(report.fspath for report in late).items()):
            terminalreporter.line(f"{count:4} {file}")
