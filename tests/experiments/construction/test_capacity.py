"""A run that does not fit into memory is refused before it starts, if possible before its data are generated."""

import gc
import math
import re
import weakref
from types import SimpleNamespace

import jax
import numpy as np
import pytest
from testlib.hardware import use_hardware
from testlib.records import plain_record
from testlib.tiny_runs import base_settings

import ddjax
from ddjax.backend import host
from ddjax.backend.accelerators import free_accelerator_memory
from ddjax.backend.memo import Memo
from ddjax.backend.plan import current_plan
from ddjax.errors import InputError
from ddjax.experiments.construction import capacity, inputs
from ddjax.experiments.construction.experiment import build
from ddjax.simulation import memory
from ddjax.sweeps import worker
from ddjax.sweeps.estimates import estimate_experiment


def test_nothing_is_generated_for_a_run_that_cannot_fit(monkeypatch):
    loaded, load = [], inputs.load_device_dataset
    monkeypatch.setattr(host, "available_host_memory", lambda: 6_000_000_000)
    monkeypatch.setattr(
        inputs, "load_device_dataset", lambda settings, *rest: loaded.append(settings.devices) or load(settings, *rest)
    )
    settings = plain_record(
        devices=10_000, dataset="synthetic_classification:10:784", models="linear", algorithm="dsgd"
    )
    # 1,333,334 examples, and copies of all but 2,000 of them, with 784 numbers of 4 bytes each
    with pytest.raises(InputError, match=r"needs at least 8\.36 GB of memory, but only 6 GB is free on this machine"):
        build(settings)
    assert loaded == [1]


@pytest.mark.second_tier("integration")
@pytest.mark.parametrize(("algorithm", "model"), [("distillation", "linear"), ("dsgd", "mlp"), ("centralized", "mlp")])
def test_the_early_estimate_agrees_with_the_problem_and_the_state(algorithm, model, monkeypatch):
    settings = plain_record(
        devices=32, models=model, algorithm=algorithm, dataset="synthetic_regression:50", examples_per_device=3
    )
    simulation = build(settings).simulation
    arrays = jax.tree.leaves((simulation.problem, simulation.shapes.state))
    held = sum(array.size * array.dtype.itemsize for array in arrays)
    monkeypatch.setattr(capacity, "_MANY_BYTES", 0)
    monkeypatch.setattr(host, "available_host_memory", lambda: 0)
    with pytest.raises(InputError) as refusal:
        build(settings)
    figure, unit = re.search(r"at least (\S+) (\w+) of memory", str(refusal.value)).groups()
    assert float(figure) * {"MB": 1e6, "kB": 1e3}[unit] == pytest.approx(held, rel=0.05)


@pytest.mark.second_tier("integration")
@pytest.mark.slow
def test_a_run_is_refused_by_the_peak_that_the_compiler_plans(monkeypatch):
    settings = plain_record(
        algorithm="local", devices=4, models="mlp", dataset="synthetic_classification", batch_size=0
    )
    simulation = build(settings).simulation
    state = sum(leaf.size * leaf.dtype.itemsize for leaf in jax.tree.leaves(simulation.shapes.state))
    plans = [simulation.lower(program).compile().memory_analysis() for program in ("advance", "measure")]
    temporaries = max(plan.temp_size_in_bytes for plan in plans)
    monkeypatch.setattr(memory, "available_run_memory", lambda: state + temporaries // 2)
    with pytest.raises(InputError, match="use a smaller --device_chunk or --micro_batch"):
        capacity.check_and_describe_memory(simulation)
    monkeypatch.setattr(memory, "available_run_memory", lambda: state + temporaries + 10_000)  # the data are in place
    capacity.check_and_describe_memory(simulation)


def test_a_program_does_not_keep_the_data_for_which_it_was_compiled():
    gc.disable()
    try:
        simulation = build(**base_settings("local", partition="iid")).simulation
        examples = weakref.ref(simulation.problem.x.rows)
        traced = simulation.traced
        simulation = build(like=simulation, **base_settings("local", partition="iid", seed=1)).simulation
        assert simulation.traced is traced
        assert examples() is None
    finally:
        gc.enable()


FROZEN = base_settings("local", devices=2, models="mlp_1201_1201", frozen="first+second", rounds=1)
FROZEN_BYTES = 4 * 1201 * 1201


def count_frozen_layers():
    return len({x.unsafe_buffer_pointer() for x in jax.live_arrays() if x.shape == (1201, 1201)})


@pytest.mark.second_tier("integration")
@pytest.mark.parametrize("is_tight", [False, True], ids=["a full cache", "a full accelerator"])
def test_frozen_parameters_of_finished_runs_give_way(is_tight, monkeypatch, tmp_path):
    def report_memory(device):
        return {"bytes_limit": 2 * FROZEN_BYTES, "bytes_in_use": count_frozen_layers() * FROZEN_BYTES}

    if is_tight:
        monkeypatch.setattr(jax.Device, "memory_stats", report_memory)
    monkeypatch.setattr(worker, "Memo", lambda limit: Memo((100 if is_tight else 1) * FROZEN_BYTES))
    counts = []
    callbacks = [lambda row: counts.append(count_frozen_layers())]
    results = ddjax.sweep(**FROZEN, seeds=3, output_dir=tmp_path, callbacks=callbacks, verbose=False)
    assert results["cell"].nunique() == 3
    assert max(counts) == (1 if is_tight else 2)  # a run is offered the program of the run before it
    assert count_frozen_layers() == 0


@pytest.mark.second_tier("integration")
def test_the_estimate_includes_frozen_parameters():
    simulation = build(**FROZEN | {"models": "mlp_1200_1200"}).simulation
    assert memory.estimate_run_memory(simulation)[0] == pytest.approx(4 * 1200 * 1200, rel=0.05)


def test_the_fullest_accelerator_of_a_run_decides(monkeypatch):
    gpus = [SimpleNamespace(platform="gpu", free=free) for free in (9e9, 2e9, 9e9)]
    mesh = SimpleNamespace(local_devices=gpus, devices=np.array(gpus), is_multi_process=False)
    simulation = SimpleNamespace(mesh=mesh, problem=(), traced=jax.make_jaxpr(lambda: 0)())
    monkeypatch.setattr(capacity, "free_accelerator_memory", lambda gpu: gpu.free)
    assert capacity._available_memory(simulation) == 2e9


@pytest.mark.slow
def test_a_gpu_that_reports_no_limit_is_planned_as_a_gpu_and_refuses_nothing(monkeypatch):
    """The allocator `cuda_async` reports the limit 0 without preallocation, and `platform` reports nothing."""
    monkeypatch.setattr(jax.Device, "memory_stats", lambda gpu: {"bytes_limit": 0, "bytes_in_use": 50 * 10**9})
    experiment = build(**base_settings("local"))
    monkeypatch.setattr(host, "available_host_memory", lambda: 0)
    assert "the GPU's allocator reports no limit" in capacity.check_and_describe_memory(experiment.simulation)
    estimate = estimate_experiment(experiment)
    assert (estimate.accelerator_memory, estimate.free_memory) == (12e9, math.inf)
    use_hardware(monkeypatch, "gpu")
    assert current_plan().fit_into_memory(10**6, 2**20) == 1024  # an eighth of 12 GB, rounded down
    assert free_accelerator_memory(SimpleNamespace(platform="gpu", memory_stats=lambda: None)) == 12e9
    assert free_accelerator_memory(SimpleNamespace(platform="cpu", memory_stats=lambda: None)) is None
