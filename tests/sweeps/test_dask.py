"""`sweep.py --scheduler`: the tables of a local sweep, whichever workers take part or die."""

import functools
import logging
import pickle
import queue
import re
import signal
import socket
import sys
from concurrent.futures import Future
from functools import partial
from types import SimpleNamespace

import jax
import pandas as pd
import pytest
from testlib.commands import cells as planned
from testlib.commands import one_line, posix_only
from testlib.commands import sweep as call
from testlib.records import plain_record

import ddjax
from ddjax.api.terminal.sweep_progress import Display
from ddjax.errors import InputError
from ddjax.storage import records
from ddjax.sweeps import cluster, pool, worker
from ddjax.sweeps.cells import failed_outcome

pytestmark = pytest.mark.usefixtures("sketched", "reused_programs")

distributed = pytest.importorskip("distributed")
TINY = ["--devices=4", "--models=linear", "--rounds=4", "--eval_every=2"]
# Of three seeds, one has no graph, and one ends the first process that draws its graph, as if that had been killed.
PICKY = """
import contextlib, os
from pathlib import Path
import networkx as nx
from ddjax.errors import InputError
from ddjax.networks import TOPOLOGIES, TopologyEntry

def picky(devices, seed):
    if seed == 1:
        raise InputError("one is an unlucky number")
    with contextlib.suppress(FileExistsError):
        if seed == 2:
            Path(__file__).with_name("victim").touch(exist_ok=False)
            os._exit(1)
    return nx.cycle_graph(devices)

TOPOLOGIES.add(TopologyEntry("picky", picky))
"""


@pytest.fixture(scope="module")
def workers():
    """Two worker processes of one thread each; their nannies replace those that die."""
    env = {"JAX_DISABLE_MOST_OPTIMIZATIONS": "true"}  # as in these tests
    options = {"memory_limit": None, "dashboard_address": None, "silence_logs": logging.CRITICAL, "env": env}
    with distributed.LocalCluster(n_workers=2, threads_per_worker=1, **options) as started:
        yield started


def same_tables(one, other):
    for name in ("results.csv", "results.parquet", "failures.csv"):
        assert (one / name).read_bytes() == (other / name).read_bytes(), name


# Whole sweeps.


@pytest.mark.second_tier("integration")
def test_two_workers_give_the_tables_of_a_local_sweep(tmp_path, capsys, workers):
    """Equal to the bit, with cells that fail and diverge, a worker that dies, and a user's own parts."""
    include, here, there = tmp_path / "picky.py", tmp_path / "here", tmp_path / "there"
    include.write_text(PICKY, "utf-8")
    flags = [*TINY, "--rounds=20", "--algorithm=dsgd", f"--include={include}", "--topology=picky"]
    flags += ["--seeds=3", "--learning_rate=0.1,1e9"]
    assert call(*flags, f"--output_dir={there}", f"--scheduler={workers.scheduler_address}", "--tensorboard") == 3
    error = capsys.readouterr().err
    assert "6/6 runs" in error
    assert error.count("another one takes over") == 1
    assert call(*flags, f"--output_dir={here}") == 3
    same_tables(here, there)
    failures = pd.read_csv(there / "failures.csv")
    assert {"failed", "diverged"} == set(failures.status)
    assert sum(reason.endswith("one is an unlucky number") for reason in failures.reason) == 2
    ran = {path.name for path in (there / "cells").iterdir()}
    assert {path.name for path in (there / "tensorboard").iterdir()} == ran
    assert next((there / "tensorboard").rglob("events.*"))


@pytest.mark.second_tier("integration")
@pytest.mark.slow
@posix_only
def test_runs_on_workers_save_themselves_when_the_client_gets_a_signal(tmp_path, capsys, monkeypatch, workers):
    flags = [*TINY, "--algorithm=dsgd", "--rounds=100000000", "--eval_every=100000000", f"--output_dir={tmp_path}"]
    monkeypatch.setattr(Display, "follow_batch", lambda _, batch, round, __: round and signal.raise_signal(15))
    for _ in range(2):
        assert call(*flags, f"--scheduler={workers.scheduler_address}") == 143
    assert re.search("resumed at round [1-9]", capsys.readouterr().err)


# A user's mistakes.


@pytest.fixture
def unheard():
    """The address of a port of this test, at which nothing listens."""
    with socket.socket() as port:
        port.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{port.getsockname()[1]}"


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        (["--scheduler={unheard}"], "no Dask scheduler answered at --scheduler={unheard}"),
        (["--scheduler=nosuch"], "missing port number in address 'nosuch'"),
        (["--scheduler=local", "--shard=0/2"], "leave --shard out"),
        (["--scheduler={unheard}", "--host_devices=2"], "--host_devices is only for this machine"),
    ],
)
def test_mistakes_are_one_line_and_leave_nothing(tmp_path, capsys, monkeypatch, unheard, flags, message):
    monkeypatch.setattr(cluster, "_ANSWER", 0.5)
    flags = [flag.format(unheard=unheard) for flag in flags]
    assert call(*TINY, f"--output_dir={tmp_path / 'sweep'}", *flags) == 2
    assert message.format(unheard=unheard) in one_line(capsys)
    assert not (tmp_path / "sweep").exists()


def test_without_dask_the_extra_is_named(tmp_path, capsys, monkeypatch, unheard):
    monkeypatch.setitem(__import__("sys").modules, "distributed", None)
    assert call(*TINY, f"--output_dir={tmp_path / 'sweep'}", f"--scheduler={unheard}") == 2
    assert 'pip install ".[dask]"' in capsys.readouterr().err


def test_a_scheduler_that_is_gone_is_said():
    options = {"dashboard_address": ":0", "silence_logs": logging.CRITICAL}
    with (
        distributed.LocalCluster(n_workers=0, **options) as started,
        cluster.connect_cluster(started.scheduler_address, 1, [], None) as opened,
    ):
        started.close()
        with pytest.raises(InputError, match="is gone; finished runs are kept"):
            list(opened.measure([]))


# Greetings of workers.


def test_a_worker_says_what_it_has_and_what_it_lacks(tmp_path):
    versions, include = records.package_versions(), tmp_path / "empty.py"
    worker.start_worker(plain_record(host_devices=1))
    greeting = worker.describe_worker("here", planned(*TINY), versions)
    assert greeting.accelerators == [f"here {jax.local_devices()[0].id}"]
    assert greeting.environment == records.describe_environment()
    assert greeting.files == {}
    with pytest.raises(InputError, match=f"it has jax {versions['jax']} instead of 0.1"):
        worker.describe_worker("here", [], versions | {"jax": "0.1"})
    with pytest.raises(InputError, match=r"'nosuch.npz': No such file or directory; workers need the client's files"):
        worker.describe_worker("here", planned(*TINY, "--dataset=nosuch.npz"), versions)
    include.write_text("", "utf-8")
    sample = planned(*TINY, f"--include={include}")
    worker.describe_worker("here", sample, versions)
    include.write_text("# changed", "utf-8")
    with pytest.raises(InputError, match="differs from what the client includes"):
        worker.describe_worker("here", pickle.loads(pickle.dumps(sample)), versions)


def test_accelerators_of_two_workers_have_the_same_name_where_they_are_the_same(monkeypatch):
    monkeypatch.setattr(jax, "default_backend", lambda: "gpu")
    monkeypatch.setattr(worker, "forget_sweep", lambda: None)

    def names(visible, *numbers):
        devices = [SimpleNamespace(device=SimpleNamespace(local_hardware_id=number)) for number in numbers]
        monkeypatch.setattr(worker, "_accelerators", devices)
        monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
        return set(worker.describe_worker("", [], {}).accelerators)

    assert names("3", 0).isdisjoint(names("2", 0))
    assert names("2,3", 0, 1) == names("3", 0) | names("2", 0)
    assert names("", 0, 1) == names("0", 0) | names("1", 0)
    monkeypatch.setenv("SLURM_JOB_GPUS", "2")  # within its cgroup, every job's first GPU has the number 0
    first = names("0", 0)
    monkeypatch.setenv("SLURM_JOB_GPUS", "3")
    assert first.isdisjoint(names("0", 0))


# Assignment of cells to processes.


class News(queue.SimpleQueue):
    """News of a pool whose clock advances only when it waits for them, however busy the cores are."""

    waits = 0

    def get(self, timeout):
        try:
            return super().get(block=False)
        except queue.Empty:
            News.waits += 1
            raise


class Machine:
    """Processes of one machine, whose cells end whenever the pool looks at the list of processes.

    Args:
      processes: name → accelerators.
      deadly: a cell that ends its process.
      greeting: changes to the greetings of the processes.
    """

    def __init__(self, processes, deadly="", **greeting):
        self.processes, self.deadly, self.greeting = dict(processes), deadly, greeting
        self.running, self.steps = [], []  # name, cell and future; the cells that ran at the same time
        self.submitted = []  # each cell, with the cells that were announced with it

    def look(self):
        if self.running:
            self.steps.append("".join(sorted(cell for _, cell, _ in self.running)))
        for name in [name for name, cell, _ in self.running if cell == self.deadly]:
            del self.processes[name]
        for name, cell, future in [*self.running]:
            if name in self.processes:
                self.running.remove((name, cell, future))
                future.set_result(cell.upper())
        return self.processes

    def connect(self, name):
        return SimpleNamespace(
            submit=functools.partial(self.submit, name), shutdown=functools.partial(self.shutdown, name)
        )

    def submit(self, name, function, cell, *arguments):
        future = Future()
        if function is worker.describe_worker:
            accelerators = [f"{name} {number}" for number in range(self.processes[name])]
            future.set_result(worker.WorkerInfo({}, "host", accelerators, 6.0, {})._replace(**self.greeting))
        else:
            self.running.append((name, cell.name, future))
            self.submitted.append(f"{cell.name}:{''.join(run.name for runs in arguments for run in runs)}")
        return future

    def shutdown(self, name, wait):
        for job in [job for job in self.running if job[0] == name]:
            self.running.remove(job)
            job[2].cancel()

    def run(self, *programs, **options):
        """The result of each cell of programs, which are (names of cells, memory, seconds)."""
        cells = [[SimpleNamespace(name=name, label=name) for name in names] for names, *_ in programs]
        programs = [pool.BatchQueue(group, *rest) for group, (_, *rest) in zip(cells, programs, strict=True)]
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(pool, "queue", SimpleNamespace(SimpleQueue=News, Empty=queue.Empty))
            patch.setattr(pool, "time", SimpleNamespace(monotonic=lambda: News.waits))
            results = pool.Pool(
                "the cluster", self.look, self.connect, warn=partial(print, file=sys.stderr), **options
            ).results(None, programs, looks_ahead=True)
            return {cell.name: result for cell, result in results if not isinstance(result, pool.RunUpdate)}


@pytest.fixture(autouse=True)
def _impatient(request, monkeypatch):
    if "workers" not in request.fixturenames:
        monkeypatch.setattr(pool, "_LOOK_EVERY", 0.001)


def test_an_accelerator_stays_with_its_program_and_then_helps_out():
    machine = Machine({"one": 1, "two": 1})
    assert machine.run(("ab", 1, 1), ("cde", 1, 1)) == {name: name.upper() for name in "abcde"}
    assert machine.steps == ["ac", "bd", "e"]


def test_wide_cells_start_first_and_occupy_at_most_one_process():
    machine = Machine({"one": 4, "two": 1})
    machine.run(("xyz", 0, 9), ("ab", 0, 1, 0, 4), ("c", 0, 1, 0, 2))
    assert machine.steps == ["ab", "cxyz"]


def test_each_process_executes_one_cell_on_several_cores_at_a_time():
    machine = Machine({"one": 8, "two": 8})
    machine.run(("xy", 0, 9), ("abc", 0, 1, 0, 2, True))
    assert machine.steps == ["abxy", "c"]


def test_each_accelerator_gets_the_programs_that_were_compiled_ahead_for_it():
    machine = Machine({"one": 2}, lookahead=2)
    machine.run(*((name, 0, 9 - number, 5) for number, name in enumerate("abcdefgh")))
    assert machine.submitted == ["a:ce", "b:df", "c:eg", "d:fh", "e:g", "f:h", "g:", "h:"]


def test_cells_share_the_memory_of_a_machine():
    """The machine has 6 bytes of memory; the first cell takes 4 of them, and each other cell 2.5."""
    machine = Machine({"one": 2, "two": 3})
    machine.run(("a", 4, 9), ("bcd", 2.5, 1))
    assert machine.steps == ["a", "bc", "d"]


def test_a_cell_that_ends_its_processes_is_given_up_and_spares_its_neighbours(capsys):
    machine = Machine(dict.fromkeys(["one", "two", "three", "four"], 2), deadly="x")
    results = machine.run(("xab", 1, 1))
    outcome = failed_outcome(results.pop("x"))
    assert "3 workers died, one after another" in outcome.reason
    assert outcome.is_postponed
    assert results == {"a": "A", "b": "B"}
    assert len(machine.processes) == 1
    assert capsys.readouterr().err.count("another one takes over run x") == 2


def test_a_worker_that_has_saved_a_checkpoint_uses_up_no_attempt(monkeypatch):
    """Each of five workers saves the run and dies, and the sixth finishes it."""
    machine = Machine(dict.fromkeys("123456", 1), deadly="x")
    fill = pool.Pool._fill

    def fill_and_save(self, *arguments):
        before = len(machine.running)
        fill(self, *arguments)
        if len(machine.running) > before:
            self.hear("x", pool.RunUpdate(0, is_saved=True))
            machine.deadly = "x" if len(machine.processes) > 1 else ""

    monkeypatch.setattr(pool.Pool, "_fill", fill_and_save)
    assert machine.run(("x", 1, 1)) == {"x": "X"}
    assert len(machine.processes) == 1


def test_a_pool_whose_last_worker_has_left_after_the_last_run_waits_for_no_other(monkeypatch):
    machine = Machine({"one": 1})
    look = machine.look

    def look_and_leave():
        processes = look()
        return {} if machine.steps else processes

    monkeypatch.setattr(machine, "look", look_and_leave)
    assert machine.run(("a", 1, 1), patience=0.02) == {"a": "A"}


@pytest.mark.second_tier("integration")
def test_a_finished_sweep_or_study_needs_no_scheduler(tmp_path, unheard):
    study = {"algorithm": "local", "dataset": "synthetic_regression", "models": "linear", "devices": 2, "points": 4}
    study |= {"rounds": 20, "batch_size": 0, "output_dir": tmp_path / "study", "verbose": False}
    curves = ddjax.convergence(**study).curves
    pd.testing.assert_frame_equal(ddjax.convergence(**study, scheduler=unheard).curves, curves)
    flags = [*TINY, "--algorithm=local", f"--output_dir={tmp_path / 'sweep'}"]
    assert call(*flags) == call(*flags, f"--scheduler={unheard}") == 0


def test_processes_that_cannot_be_used_are_not(capsys):
    machine = Machine({"one": 1, "two": 1}, accelerators=["same"])
    machine.run(("ab", 1, 1))
    assert machine.steps == ["a", "b"]
    assert "another worker uses same; set CUDA_VISIBLE_DEVICES" in capsys.readouterr().err

    Machine({"one": 1}, unused=7).run(("a", 1, 1))
    assert "worker one leaves 7 of its accelerators idle" in capsys.readouterr().err

    def refuse(files):
        raise InputError("it has other files")

    with pytest.raises(InputError, match="no worker of the cluster can be used; worker one: it has other files"):
        Machine({"one": 1}).run(check=refuse)


@pytest.mark.second_tier("integration")
@pytest.mark.parametrize(("processes", "awaited"), [({}, "a worker"), ({"silent": 1}, "an answer of a worker")])
def test_no_wait_for_workers_is_endless(monkeypatch, capsys, processes, awaited):
    machine = Machine(processes)
    monkeypatch.setattr(machine, "submit", lambda *arguments: Future())
    with pytest.raises(InputError, match=f"for {awaited} of the cluster; finished runs are kept"):
        machine.run(patience=0.02)
    assert f"waiting for {awaited} of the cluster" in capsys.readouterr().err
