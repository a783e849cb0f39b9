"""A run that does not fit into memory is refused before it starts, if possible before its data are generated."""

import re

import jax
import pytest

from ddjax.backend import host
from ddjax.errors import InputError
from ddjax.experiments.construction import capacity, inputs
from ddjax.experiments.construction.experiment import build
from ddjax.experiments.options.settings import Settings
from ddjax.simulation import memory


def test_nothing_is_generated_for_a_run_that_cannot_fit(monkeypatch):
    loaded, load = [], inputs.load_device_dataset
    monkeypatch.setattr(host, "available_host_memory", lambda: 6_000_000_000)
    monkeypatch.setattr(
        inputs, "load_device_dataset", lambda settings, *rest: loaded.append(settings.devices) or load(settings, *rest)
    )
    settings = Settings(devices=10_000, dataset="synthetic_classification:10:784", models="linear", algorithm="dsgd")
    # 1,333,334 examples, and copies of all but 2,000 of them, with 784 numbers of 4 bytes each
    with pytest.raises(InputError, match=r"needs at least 8\.36 GB of memory, but only 6 GB is free on this machine"):
        build(settings)
    assert loaded == [1]


@pytest.mark.slow
@pytest.mark.parametrize(("algorithm", "model"), [("distillation", "linear"), ("dsgd", "mlp"), ("centralized", "mlp")])
def test_the_early_estimate_agrees_with_the_problem_and_the_state(algorithm, model, monkeypatch):
    settings = Settings(
        devices=32, models=model, algorithm=algorithm, dataset="synthetic_regression:50", examples_per_device=3
    )
    held, _ = memory.estimate_run_memory(build(settings).simulation)
    monkeypatch.setattr(capacity, "_MANY_BYTES", 0)
    monkeypatch.setattr(host, "available_host_memory", lambda: 0)
    with pytest.raises(InputError) as refusal:
        build(settings)
    figure, unit = re.search(r"at least (\S+) (\w+) of memory", str(refusal.value)).groups()
    assert float(figure) * {"MB": 1e6, "kB": 1e3}[unit] == pytest.approx(held, rel=0.05)


@pytest.mark.slow
def test_a_run_is_refused_by_the_peak_that_the_compiler_plans(monkeypatch):
    settings = Settings(algorithm="local", devices=4, models="mlp", dataset="synthetic_classification", batch_size=0)
    simulation = build(settings).simulation
    state = sum(leaf.size * leaf.dtype.itemsize for leaf in jax.tree.leaves(simulation.shapes.state))
    plans = [simulation.lower(program).compile().memory_analysis() for program in ("advance", "measure")]
    temporaries = max(plan.temp_size_in_bytes for plan in plans)
    monkeypatch.setattr(memory, "available_run_memory", lambda: state + temporaries // 2)
    with pytest.raises(InputError, match="use a smaller --device_chunk or --micro_batch"):
        capacity.check_and_describe_memory(simulation)
    monkeypatch.setattr(memory, "available_run_memory", lambda: state + temporaries + 10_000)  # the data are in place
    capacity.check_and_describe_memory(simulation)
