"""Fixtures that the tests share."""

import contextlib
import gc
import math
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

# OpenBLAS waits actively for its threads, so small solves take up to ten times as long while all cores are busy.
os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")

os.environ["JAX_TRACEBACK_IN_LOCATIONS_LIMIT"] = "0"  # programs without source lines are lowered faster
os.environ["JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS"] = "0.03"  # others compile as quickly as they are read

import hypothesis
import jax
import numpy as np
import pytest
from testlib.deprecations import record_deprecations
from testlib.reuse import reuse_programs
from testlib.small import small_problem
from testlib.tiers import deselect

from ddjax import Simulation, registry
from ddjax.backend import host
from ddjax.experiments.construction import execution, experiment
from ddjax.runs import single_run as training
from ddjax.runs.last_programs import LastPrograms
from ddjax.settings import extensions, parameters

gc.set_threshold(100_000, 20)  # tracing makes many objects, and little of it is garbage in cycles
host.release_freed_memory = lambda: None  # the next test needs the memory again
with execution._extend_collective_timeout():
    jax.devices()  # start JAX with one device, whichever test comes first; a command would start one per core
    _XLA_FLAGS = os.environ.get("XLA_FLAGS", "")
os.environ["XLA_FLAGS"] = _XLA_FLAGS  # the processes that tests start need these timeouts too

_SHARED = {"deadline": None, "suppress_health_check": list(hypothesis.HealthCheck), "database": None}
hypothesis.settings.register_profile("ci", max_examples=60, derandomize=True, **_SHARED)
hypothesis.settings.register_profile("full", max_examples=2500, **_SHARED)
hypothesis.settings.load_profile("ci")


# With this variable, a call of pytest leaves out the tests that have passed in earlier calls.
_PASSED = Path(os.environ["DDJAX_PASSED_TESTS"]) if "DDJAX_PASSED_TESTS" in os.environ else None
_passed = []


def pytest_configure(config):
    """Let workers, the processes that they start and later calls of pytest share their compiled programs."""
    if not hasattr(config, "cache"):
        raise pytest.UsageError("the tests keep compiled programs in pytest's cache; leave out -p no:cacheprovider")
    folder = config.cache.mkdir("programs")
    folder.chmod(0o700)  # ddjax loads no kernels from a folder to which others can write
    os.environ["JAX_COMPILATION_CACHE_DIR"] = str(folder)
    jax.config.update("jax_compilation_cache_dir", str(folder))
    # This also holds for fixtures that are set up before `_optimizing`.
    jax.config.update("jax_disable_most_optimizations", not config.option.accelerator)


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report():
    """Forget what a file of tests registers on import, which would otherwise become a case of other files' tests."""
    with _restoring_registries():
        return (yield)


def pytest_collection_modifyitems(config, items):
    passed = set(_PASSED.read_text("utf-8").splitlines()) if _PASSED and _PASSED.exists() else set()
    deselect(config, items, lambda item: item.nodeid in passed)


def pytest_runtest_logfinish():
    """Keep what JAX has cached from the garbage collector, which would otherwise pause later tests for seconds."""
    gc.collect()
    gc.freeze()


def pytest_runtest_logreport(report):
    if report.when == "call" and report.passed:
        _passed.append(report.nodeid)


def pytest_sessionfinish():
    if _PASSED and "PYTEST_XDIST_WORKER" not in os.environ:
        with _PASSED.open("a", encoding="utf-8") as file:
            print(*_passed, sep="\n", file=file)


@pytest.fixture(autouse=True)
def _own_record(monkeypatch):
    """A pytest that a test starts must neither leave out the passed tests nor overwrite their list."""
    monkeypatch.delenv("DDJAX_PASSED_TESTS", raising=False)


@pytest.fixture(scope="session", autouse=True)
def _receive_signals():
    """Let tests and their processes receive signals that pytest ignores, as it ignores SIGINT in a background job.

    ddjax leaves an ignored signal ignored, and a child process inherits that, but no handler. SIGHUP is left alone, so
    that the processes of tests survive under nohup; a test that sends SIGHUP sets its handler.
    """
    numbers = [number for number in signal.Signals if number.name in ("SIGINT", "SIGTERM", "SIGUSR1", "SIGUSR2")]
    with contextlib.ExitStack() as stack:
        for number in numbers:
            if signal.getsignal(number) is signal.SIG_IGN:
                signal.signal(number, lambda number, frame: None)
                stack.callback(signal.signal, number, signal.SIG_IGN)
        yield


@pytest.fixture
def optimized():
    """For long training tests; other tests do not optimize their programs, which compile in two thirds of the time."""


@pytest.fixture(autouse=True)
def _optimizing(request, monkeypatch):
    is_usually_quick = not request.config.option.accelerator
    quick = is_usually_quick and "optimized" not in request.fixturenames
    monkeypatch.setenv("JAX_DISABLE_MOST_OPTIMIZATIONS", str(quick))
    jax.config.update("jax_disable_most_optimizations", quick)
    yield
    jax.config.update("jax_disable_most_optimizations", is_usually_quick)


@pytest.fixture(autouse=True)
def _restore_single_precision():
    """A command sets the precision of its whole process, which later tests share."""
    yield
    jax.config.update("jax_enable_x64", False)


_draw, training._draw = training._draw, lambda folder, caller: None  # drawing takes a third of a short run


@pytest.fixture(scope="session")
def drawing():
    """A context in which train.py draws its pictures."""

    @contextlib.contextmanager
    def context():
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(training, "_draw", _draw)
            yield

    return context


@pytest.fixture
def pictures(drawing):
    """For tests of the pictures of train.py."""
    with drawing():
        yield


@pytest.fixture
def sketched(monkeypatch):
    """Build all figures, but leave ddjax's PNG and PDF files empty, because rendering takes most of their time."""
    from matplotlib.figure import Figure  # slow to import

    save = Figure.savefig

    def save_selectively(figure, file, **options):
        is_users_file = isinstance(file, str | os.PathLike)  # ddjax renders into buffers
        if is_users_file or options.get("format") == "svg":
            save(figure, file, **options)

    monkeypatch.setattr(Figure, "savefig", save_selectively)


@pytest.fixture(scope="module")
def reused_programs():
    """For files that test storage, sweeps or commands: equal runs trace and lower their programs only once."""
    with pytest.MonkeyPatch.context() as patch:
        reuse_programs(patch)
        yield


@pytest.fixture
def fresh_programs(monkeypatch):
    """Suspend `reused_programs` for a test of reuse, of reproducibility or of memory."""
    monkeypatch.setattr(experiment, "Simulation", Simulation)


@pytest.fixture(autouse=True)
def _without_last_programs(monkeypatch):
    """Tests patch ddjax's own code, so a call of `ddjax.train` must not take the programs of an earlier test."""
    monkeypatch.setattr("ddjax.api.functions._LAST_PROGRAMS", LastPrograms())


@pytest.fixture(autouse=True)
def _unhurried(monkeypatch):
    """However slow the machine is, a run or sweep adds no lines on its progress to those that tests expect."""
    monkeypatch.setattr("ddjax.api.terminal.progress._SAY_EVERY", math.inf)
    monkeypatch.setattr("ddjax.api.terminal.sweep_progress._SAY_EVERY", math.inf)


@pytest.fixture(autouse=True)
def _drawn_anew(request, monkeypatch):
    """What a test draws does not depend on the tests before it."""
    if hasattr(request.module, "RNG"):
        monkeypatch.setattr(request.module, "RNG", np.random.default_rng(1))


@pytest.fixture
def launch():
    """Start processes that end with the test, or after ten minutes, so that no test waits for them without end."""
    with contextlib.ExitStack() as stack:

        def start(command, **options):
            usual = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
            process = stack.enter_context(subprocess.Popen(command, **usual | options))
            limit = threading.Timer(600, process.kill)
            limit.start()
            stack.callback(process.kill)
            stack.callback(limit.cancel)
            return process

        yield start


@contextlib.contextmanager
def _restoring_registries() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        for kind in registry._registries:
            patch.setattr(kind, "_added", dict(kind._added))
        yield


def _forgetful() -> Iterator[None]:
    """Undo what is registered meanwhile, as by `--include`, so that tests do not depend on their order."""
    with _restoring_registries(), pytest.MonkeyPatch.context() as patch:
        patch.setattr(sys, "path", list(sys.path))  # the folder of an included file stays on it
        patch.setattr(extensions, "_included", dict(extensions._included))
        with mock.patch.dict(parameters.ADDED_SETTINGS):
            yield


_forgetful_module = pytest.fixture(scope="module", autouse=True)(_forgetful)
_forgetful_test = pytest.fixture(autouse=True)(_forgetful)


@pytest.fixture
def problem():
    return small_problem()


@pytest.fixture
def float64():
    with jax.enable_x64(True):
        yield


@pytest.fixture(autouse=True)
def deprecations():
    """Fail a test in which ddjax uses something that a dependency has deprecated."""
    with record_deprecations() as calls:
        yield calls
    assert not calls
