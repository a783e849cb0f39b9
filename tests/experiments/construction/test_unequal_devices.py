"""On a CPU, fewer devices train at a time if their minibatches are large or their numbers of steps differ much."""

import jax
import numpy as np
import pytest

from ddjax.backend import plan
from ddjax.experiments import build
from ddjax.learning.population import find_training_chunk

UNEQUAL = [400, 40, 20, 10]


def build_fedavg(sizes, **settings):
    inputs = [np.random.default_rng(seed).normal(size=(size, 100)) for seed, size in enumerate([*sizes, 50])]
    *private, test = [(x, x[:, :3].argmax(1)) for x in inputs]
    shared = {"algorithm": "fedavg", "models": "mlp_16", "local_epochs": 1, "batch_size": 16, "rounds": 2}
    return build(dataset={"train": private, "test": test}, reference_dataset="none", **shared | settings)


def find_chunk(experiment):
    with jax.set_mesh(experiment.simulation.mesh):
        return find_training_chunk(experiment.population, experiment.population.groups[0])


@pytest.mark.second_tier("integration")
def test_unequal_devices_train_in_sequence_and_learn_the_same():
    default = build_fedavg(UNEQUAL)
    vectorized = build_fedavg(UNEQUAL, device_chunk=4)
    assert default.population.sequential
    assert not vectorized.population.sequential
    assert find_chunk(default) == 1
    assert str(default.simulation.traced.jaxpr) != str(vectorized.simulation.traced.jaxpr)
    np.testing.assert_allclose(default.run()[-1].loss, vectorized.run()[-1].loss, rtol=1e-5)


@pytest.mark.parametrize(("sizes", "settings"), [([100] * 4, {}), (UNEQUAL, {"local_epochs": 0})])
def test_devices_with_equally_many_steps_stay_vectorized(sizes, settings):
    assert not build_fedavg(sizes, **settings).population.sequential


@pytest.mark.parametrize(
    ("settings", "cores", "chunk"),
    [
        ({"batch_size": 32}, 1, 8),  # 12.8 kB each
        ({"batch_size": 256}, 1, 1),
        ({"batch_size": 256}, 2, 4),
        ({"batch_size": 256, "device_chunk": 16}, 1, 16),
    ],
)
def test_large_minibatches_shrink_the_default_chunk_only_for_training(monkeypatch, settings, cores, chunk):
    monkeypatch.setattr(plan, "available_cores", lambda: cores)
    experiment = build_fedavg([100] * 32, local_epochs=0, **settings)
    assert find_chunk(experiment) == chunk
    assert experiment.population.groups[0].chunk >= 16
