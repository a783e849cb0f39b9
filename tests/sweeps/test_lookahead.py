"""Idle host cores compile the next programs of a sweep, within limits, and without changing a result."""

import collections
import concurrent.futures
import functools
import gc
import os
import random
import re
import signal
import sys
import threading
import time
from types import SimpleNamespace

import jax
import networkx as nx
import numpy as np
import pytest
from flax import nnx
from jax._src import compiler
from testlib.commands import posix_only

import ddjax
from ddjax.backend import compiler_threads, host, sharding
from ddjax.data import DATASETS, PARTITIONS, Dataset, DatasetEntry, PartitionEntry
from ddjax.experiments import build
from ddjax.models import MODELS, ModelEntry
from ddjax.networks import TOPOLOGIES, TopologyEntry
from ddjax.simulation.programs import Program
from ddjax.sweeps import lookahead, worker
from ddjax.sweeps.batches import RunBatch
from ddjax.sweeps.program_cache import ProgramCache

X = np.random.default_rng(0).normal(size=(120, 4)).astype(np.float32)
SMALL = {"dataset": (X, (X[:, 0] > 0).astype(int)), "algorithm": "dsgd", "models": "linear", "rounds": 4}
SMALL |= {"learning_rate": 0.1, "verbose": False}
sweep = functools.partial(ddjax.sweep, **SMALL, devices=[2, 3, 4])
PATIENCE = 120  # seconds


def set_cores(patch, count):
    for module in (host, compiler_threads):
        patch.setattr(module, "available_cores", lambda: count)


@pytest.fixture
def node(monkeypatch):
    """One accelerator and 16 cores; `threads` lists who has compiled each program, and `hook` precedes that."""
    set_cores(monkeypatch, 16)
    monkeypatch.setattr(compiler_threads, "available_host_memory", lambda: 2**40)
    node = SimpleNamespace(threads=collections.defaultdict(list), hook=lambda name, module: None)
    compile_program = compiler.compile_or_get_cached

    def record(backend, module, *arguments, **options):
        name = module.operation.attributes["sym_name"].value.removeprefix("jit_")
        node.threads[name].append(threading.current_thread().name)
        node.hook(name, module)
        return compile_program(backend, module, *arguments, **options)

    monkeypatch.setattr(compiler, "compile_or_get_cached", record)
    return node


def require_overlap(node, names, count):
    """Let compilations go on only once `count` of them have begun."""
    barrier = threading.Barrier(count, timeout=PATIENCE)
    node.hook = lambda name, module: name in names and barrier.wait()
    return barrier


@pytest.mark.second_tier("integration")
@pytest.mark.parametrize("runs_at_once", [1, 2])
def test_the_loops_of_a_sweep_compile_at_the_same_time_and_only_once(node, monkeypatch, runs_at_once):
    barrier = require_overlap(node, {"advance"}, 3)
    ahead = sweep(seeds=2, runs_at_once=runs_at_once)
    assert not barrier.broken
    starts = 3 if runs_at_once > 1 else 1  # single runs share the initialization of their common model
    assert [len(node.threads[name]) for name in ("advance", "measure", "init")] == [3, 3, starts]
    node.hook = lambda name, module: None
    node.threads.clear()
    set_cores(monkeypatch, 1)
    assert sweep(seeds=2, runs_at_once=runs_at_once).equals(ahead)
    assert len({*node.threads["advance"], *node.threads["measure"]}) == 1


@pytest.mark.second_tier("integration")
@pytest.mark.parametrize("changes", [{"learning_rate": 0.1}, {"target_error": 1e-3}], ids=["rates", "search"])
def test_the_loops_of_a_study_compile_at_the_same_time_and_only_once(node, changes):
    barrier = require_overlap(node, {"advance"}, 2)
    ddjax.convergence(algorithm="gradient_tracking", dataset="quadratic", devices=[3, 4], rounds=200, **changes)
    assert not barrier.broken
    assert [len(node.threads[name]) for name in ("advance", "measure")] == [2, 2]


@pytest.mark.second_tier("integration")
@pytest.mark.slow
def test_a_single_run_compiles_its_loop_beside_its_evaluation(node):
    barrier = require_overlap(node, {"advance", "measure"}, 2)
    ddjax.train(**SMALL, devices=2)
    assert not barrier.broken
    assert len(node.threads["advance"]) == len(node.threads["measure"]) == 1


@pytest.mark.second_tier("integration")
@pytest.mark.slow
def test_algorithms_share_the_evaluation_of_equal_models(node):
    both = sweep(algorithm=["local", "distillation"], devices=2, reference_batch_size=8)
    assert (len(node.threads["advance"]), len(node.threads["measure"])) == (2, 1)
    for name, table in both.groupby("algorithm"):
        alone = sweep(algorithm=name, devices=2, reference_batch_size=8)
        np.testing.assert_array_equal(table["disagreement"], alone["disagreement"])


@pytest.mark.second_tier("integration")
@pytest.mark.slow
def test_an_error_of_the_compiler_fails_only_its_run(node, tmp_path):
    def refuse(name, module):
        if name == "advance" and "tensor<3x2x4xf32>" in str(module):
            raise jax.errors.JaxRuntimeError("INTERNAL: no kernel for three devices")

    node.hook = refuse
    with pytest.warns(UserWarning, match="no kernel for three devices"):
        table = sweep(output_dir=tmp_path)
    assert {*table["devices"]} == {2, 4}


@pytest.mark.second_tier("integration")
@posix_only
@pytest.mark.slow
def test_a_signal_does_not_wait_for_the_programs_of_later_runs(node, monkeypatch, tmp_path):
    """The only thread gets stuck in the second program, and the sweep returns before that thread is released."""
    set_cores(monkeypatch, 2)
    stuck, released = threading.Event(), threading.Event()

    def get_stuck(name, module):
        if name == "advance" and "tensor<3x2x4xf32>" in str(module):
            stuck.set()
            node.has_timed_out = not released.wait(PATIENCE)

    class Interrupt(ddjax.Callback):
        def on_start(self, run):
            assert stuck.wait(PATIENCE)
            os.kill(os.getpid(), signal.SIGINT)
            threading.Event().wait(2)

    node.hook = get_stuck
    with pytest.raises(ddjax.TrainingInterrupted):
        sweep(output_dir=tmp_path, callbacks=[Interrupt])
    assert not hasattr(node, "has_timed_out")
    released.set()
    assert len(node.threads["advance"]) <= 2


STUCK_COMPILER = """
import os, signal, sys, threading
from jax._src import compiler
import ddjax_command
from ddjax.backend import compiler_threads, host

host.available_cores = compiler_threads.available_cores = lambda: 16
compile_program = compiler.compile_or_get_cached

def get_stuck(backend, module, *arguments, **options):
    if "jit_advance" in str(module) and "tensor<7x" in str(module):
        os.kill(os.getpid(), signal.SIGUSR1)
        threading.Event().wait()
    return compile_program(backend, module, *arguments, **options)

compiler.compile_or_get_cached = get_stuck
sys.exit(ddjax_command.main())
"""


@pytest.mark.second_tier("integration")
@posix_only
@pytest.mark.slow
def test_an_interrupted_command_ends_although_a_compilation_never_does(launch, tmp_path):
    flags = ["--algorithm=local", "--models=linear", "--dataset=synthetic_classification", "--host_devices=1"]
    flags += ["--devices=7,24", "--rounds=100000000", "--eval_every=100000000", f"--output_dir={tmp_path}"]
    process = launch([sys.executable, "-c", STUCK_COMPILER, "sweep", *flags])
    _, errors = process.communicate()
    assert process.returncode == 128 + signal.SIGUSR1
    assert "interrupted (SIGUSR1); finished runs and checkpoints are kept" in errors


@pytest.mark.second_tier("integration")
@pytest.mark.slow
def test_users_components_never_run_at_the_same_time(node):
    def use_global_generator(kind):
        seed = len(calls)
        random.seed(seed)
        time.sleep(0.05)
        calls.append((kind, threading.current_thread().name, random.random() == random.Random(seed).random()))

    def read(options):
        use_global_generator("reader")
        y = (X[:, 0] > 0).astype(np.int32)
        return Dataset(X[20:], y[20:], X[:20], y[:20], outputs=2)

    def divide(labels, total, devices, rng, alpha):
        use_global_generator("partition")
        return np.array_split(np.arange(total), devices)

    def connect(devices, seed):
        use_global_generator("topology")
        return nx.path_graph(devices)

    def construct(shape, outputs, activation, rngs):
        use_global_generator("model")
        return nnx.Linear(4, outputs, rngs=rngs)

    calls = []
    DATASETS.add(DatasetEntry("own", read))
    PARTITIONS.add(PartitionEntry("own", divide))
    TOPOLOGIES.add(TopologyEntry("own", connect))
    MODELS.add(ModelEntry("own", construct))
    MODELS.add(ModelEntry("other", functools.partial(construct)))
    sweep(dataset="own", partition="own", topology="own", models=["own", "other"], seeds=3, runs_at_once=3)
    assert all(is_undisturbed for *_, is_undisturbed in calls)
    built_ahead = {kind for kind, thread, _ in calls if thread.startswith("tracer")}
    assert built_ahead == {"reader", "partition", "topology"}  # the tracer reuses the models' traces from the planning


@pytest.mark.second_tier("integration")
@pytest.mark.slow
def test_nothing_is_compiled_beside_a_run_on_several_gpus(node, monkeypatch):
    for module in (worker, compiler_threads):
        monkeypatch.setattr(module, "spans_gpus", lambda mesh: True)
    sweep()
    ddjax.train(**SMALL, devices=5)
    assert len(node.threads["advance"]) == 4
    assert not [name for names in node.threads.values() for name in names if re.search("compiler|tracer", name)]


def test_only_several_gpus_forbid_compiling_beside_their_run():
    def make_mesh(platform, size):
        return SimpleNamespace(size=size, devices=np.array([SimpleNamespace(platform=platform)] * size))

    meshes = [make_mesh(*case) for case in [("gpu", 2), ("gpu", 1), ("tpu", 8), ("cpu", 2)]]
    assert [*map(compiler_threads.spans_gpus, meshes)] == [True, False, False, False]


def test_a_pause_waits_for_the_active_compilation_and_cancels_the_others():
    def compile_slowly():
        has_begun.set()
        while not threads.pauses:
            time.sleep(0.01)
        time.sleep(0.1)

    has_begun = threading.Event()
    threads = compiler_threads.CompilerThreads(1)
    active = threads.submit(compile_slowly, is_loop=False)
    assert has_begun.wait(PATIENCE)
    queued = threads.submit(lambda: None, is_loop=False)
    with threads.pause():
        assert active.done()
        concurrent.futures.wait([queued], PATIENCE)
    assert queued.cancelled()
    assert threads.submit(lambda: None, is_loop=False).result(PATIENCE) is None
    threads.close()


@pytest.fixture(scope="module")
def simulation():
    return build(**{name: SMALL[name] for name in ("dataset", "models")}, devices=2, algorithm="local").simulation


def make_run(number):
    return SimpleNamespace(program=(number,), settings=SimpleNamespace(algorithm="", models="", devices=number))


def test_what_is_kept_for_500_programs_is_bounded(simulation, monkeypatch):
    def prepare(batch):
        prepared.append(batch.runs[0].program)
        return simulation

    def expect(memory, **costs):
        prepared.clear()
        ahead = lookahead.Lookahead(0, memory)
        ahead.expect([RunBatch([make_run(number)], **costs) for number in range(500)], simulation.mesh, prepare)
        ahead._tracer.shutdown()
        return ahead

    prepared = []
    monkeypatch.setattr(lookahead, "count_spare_maps", lambda: 40_000)
    monkeypatch.setattr(lookahead, "count_constant_bytes", lambda simulation: 100)
    kept = expect(10**6, maps=1000).claim((0,), simulation.mesh)
    assert prepared == [(number,) for number in range(10)]
    assert not any(isinstance(leaf, jax.Array) for leaf in jax.tree.leaves(kept.problem))
    expect(250)
    assert len(prepared) == 3
    expect(250, data_bytes=251)
    assert not prepared

    cache = ProgramCache(8)
    for number in range(500):
        cache.add(make_run(number), simulation)
    assert [number for number in range(500) if cache.find(make_run(number))] == [*range(492, 500)]


@pytest.mark.second_tier("integration")
def test_a_sweep_holds_the_data_of_at_most_two_programs(node):
    def count_training_sets(metrics):
        gc.collect()
        shapes = {array.shape for array in jax.live_arrays()}
        counts.append(sum((11 * devices, 4) in shapes for devices in range(2, 7)))

    counts = []
    sweep(devices=[*range(2, 7)], examples_per_device=11, partition="iid", callbacks=[count_training_sets])
    assert 1 <= max(counts) <= 2


def test_programs_with_equal_texts_keep_their_own_inputs_and_callbacks():
    mesh = sharding.make_device_mesh(jax.devices()[:1])

    def call_back(factor):
        return lambda a, b: jax.pure_callback(lambda x: factor * x, jax.ShapeDtypeStruct(a.shape, a.dtype), a)

    functions = [lambda a, b: -a, lambda a, b: -b, call_back(2), call_back(3)]
    programs = [Program(function, mesh) for function in functions]
    a, b = np.float32([1, 2])
    with worker.share_results(worker.Memo(1e6)):
        for program in programs:
            program.precompile(a, b)
    assert [program(a, b) for program in programs] == [-1, -2, 2, 3]
