"""The checks for authors: every registered part passes them, and broken parts do not."""

import dataclasses
import os
import subprocess
import sys
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx
from testlib.hardware import use_hardware
from testlib.samples import sample
from testlib.small import compressor, normalized

import ddjax
from ddjax.algorithms import ALGORITHMS
from ddjax.learning import with_proxy
from ddjax.learning.optimizers import build_server_optimizer
from ddjax.mixing import MIXERS
from ddjax.models import MODELS, ModelEntry
from ddjax.settings.record import Record
from ddjax.testing import check_algorithm, check_dataset, check_mixer, check_model
from ddjax.types import Traffic

LOOPS = {
    "average": lambda x, w: np.array([sum(w[n, m] * x[m] for m in range(len(w))) for n in range(len(w))]),
    "server": lambda x, w: np.broadcast_to(x.mean(0), x.shape),
}


def mixer(name):
    arguments = {"choco": (compressor("top_k:0.5"), 0.3), "trimmed_mean": (1,)}.get(name, ())
    return MIXERS[name].build(*arguments)


@pytest.mark.second_tier("training")
@pytest.mark.parametrize(  # the slow ones have the form of `geometric_median`
    "name",
    [pytest.param(name, marks=[pytest.mark.slow] if name in ("median", "trimmed_mean") else []) for name in MIXERS],
)
def test_every_mixer_passes(name):
    check_mixer(lambda: mixer(name), loop=LOOPS.get(name))


# Values with which more of an algorithm runs than with the defaults of the settings.
VALUES = {
    "reference_batch_size": 5, "message_fraction": 0.5, "participation": 0.5, "divergence_threshold": 0.1,
    "check_every": 2, "distillation_weight": 1.0, "proximal_weight": 0.5, "server_step_size": 0.8,
    "schedule_by_age": True, "balancing": "hedge", "ridge": 0.1, "learning_rate": 0.1, "distillation_epochs": 2,
    "homogenize_after": 2, "detector": "energy_roc", "warmup_steps": 2, "push_period": 2, "message_delay": 2,
    "head_steps": 2, "server_learning_rate": 0.1, "server_optimizer": None, "staleness_weight": None,
    "buffer_size": 3, "coin_probability": 0.5, "memory_step_size": 0.5, "choco_step_size": 0.5, "rank": 2,
}  # fmt: skip


def algorithm(name, population):
    entry = ALGORITHMS[name]
    values = vars(Record()) | VALUES | dict(entry.fixed)
    if values["server_optimizer"]:
        values["server_optimizer"] = build_server_optimizer(values["server_optimizer"], 0.1, 0.9, 1e-3)
    if "exact_mean" in entry.traits:
        values["mixing"] = "tree"
    if name == "fml":
        proxy = population.groups[0].learner
        groups = [group._replace(learner=with_proxy(group.learner, proxy)) for group in population.groups]
        population = dataclasses.replace(population, groups=groups)
    mixers = [mixer(values["mixing"])] if entry.mixes else []
    return entry.build(population, *mixers, **{name: values[setting] for name, setting in entry.settings.items()})


# Here these equal `dsgd` or `fedavg`, because their names only change the devices.
SAME = ("local_dsgd", "dfedsam", "fedsam")
NAMES = [entry.name for entry in ALGORITHMS.entries() if "pooled" not in entry.traits and entry.name not in SAME]
OTHER_MODELS = {"fedrep": "mlp", "fedper": "mlp", "moon": "mlp", "deprl": "mlp", "fedbn": "normalized"}
OTHER_MODELS |= {"ffa_lora": "low_rank", "fedsa_lora": "low_rank"}


def low_rank(input_shape, outputs, activation, rngs):
    class LowRank(nnx.Module):
        def __init__(self):
            self.lora_A = nnx.Param(jax.random.normal(rngs.params(), (np.prod(input_shape), 2)))
            self.lora_B = nnx.Param(jnp.zeros((2, outputs)))

        def __call__(self, x):
            return x.reshape(len(x), -1) @ self.lora_A[...] @ self.lora_B[...]

    return LowRank()


@pytest.mark.second_tier("training")
@pytest.mark.parametrize("name", sample(NAMES, 2, slow=4, part="training"))
def test_every_algorithm_passes(name):
    stochastic = "column" if name == "push_sum" else "doubly"
    topology = "binary_tree" if name == "relaysgd" else "ring"
    for model in (normalized, low_rank):
        if model.__name__ == OTHER_MODELS.get(name):
            MODELS.add(ModelEntry(model.__name__, model))
    check_algorithm(
        lambda population: algorithm(name, population),
        topology=topology,
        stochastic=stochastic,
        model=OTHER_MODELS.get(name, "linear"),
    )


# Other sizes of mlp, cnn and resnet8.
ALIKE_MODELS = {"mlp_512_512", "lenet", "lenet_group_norm", "fedavg_cnn", "cnn_3x3"}
ALIKE_MODELS |= {"resnet14", "resnet14_batch_norm", "resnet20", "resnet18", "resnet18_batch_norm"}


@pytest.mark.second_tier("training")
@pytest.mark.parametrize(
    "name", [entry.name for entry in MODELS.entries() if not entry.tokens and entry.name not in ALIKE_MODELS]
)
def test_every_model_of_numbers_passes(name, monkeypatch):
    if name == "resnet8":  # `cnn` has the other form, in which uncompiled convolutions have many steps
        use_hardware(monkeypatch, convolution="native")
    check_model(name, (8, 8))


@pytest.mark.second_tier("training")
@pytest.mark.parametrize("name", [entry.name for entry in MODELS.entries() if entry.tokens or entry.on_tokens])
def test_every_model_of_token_ids_passes(name):
    check_model(name, (6,), tokens=5)


@pytest.mark.parametrize("spec", ["digits", "synthetic_classification", "synthetic_regression"])
def test_every_dataset_passes(spec):
    check_dataset(spec)


@pytest.mark.second_tier("accelerators")
def test_mixers_and_algorithms_pass_on_two_shards():
    """`corlsr` solves a system on the host; called from a compiled program, the host waited forever."""
    program = (
        "import test_testing as t\n"
        "from ddjax.networks import as_network, build_topology\n"
        "from ddjax.testing.mixers import _check_shards\n"
        "t.check_mixer(lambda: t.mixer('average'))\n"
        "for mixer in map(t.mixer, ('adaptive', 'choco', 'geometric_median', 'gossip', 'push_sum', 'server')):\n"
        "    network = build_topology('exponential', 6, stochastic=mixer.weights).network\n"
        "    _check_shards(mixer, as_network(network))\n"
        "for name in ('corlsr', 'fedrep', 'fedtgp', 'feddf'): t.test_every_algorithm_passes(name)\n"
        "import jax; print(jax.device_count())\n"
    )
    here = Path(__file__).parent
    flags = f"{os.environ['XLA_FLAGS']} --xla_force_host_platform_device_count=2"
    environment = os.environ | {"XLA_FLAGS": flags, "PYTHONPATH": f"{here}:{here.parent}"}
    done = subprocess.run([sys.executable, "-c", program], env=environment, capture_output=True, text=True, timeout=300)
    assert done.stdout.strip() == "2", done.stderr


# Broken parts.


def broken(**changes):
    """The weighted average with an error."""
    return ddjax.weighted_average()._replace(**changes)


def drifts(key, x, state, network):
    mixed, state, sent = ddjax.weighted_average().mix(key, x, state, network)
    return jax.tree.map(lambda leaf: leaf + 1e-3, mixed), state, sent


def narrows(key, x, state, network):
    mixed, state, sent = ddjax.weighted_average().mix(key, x, state, network)
    return jax.tree.map(lambda leaf: leaf.astype(jnp.float32), mixed), state, sent


def miscounts(key, x, state, network):
    mixed, state, sent = ddjax.weighted_average().mix(key, x, state, network)
    return mixed, state, Traffic({"other": sent.peer["value"]})


def needs_an_array(key, x, state, network):
    lonely = network.received.links().sum(1) == 0
    return jax.tree.map(lambda leaf: leaf * ~lonely[0], x), state, Traffic({"value": network.sent.links()})


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda: broken(mix=needs_an_array), "stored by links"),
        (lambda: broken(mix=drifts), "the mean over devices"),
        (lambda: broken(mix=narrows), "requires float64"),
        (lambda: broken(mix=miscounts), "are counted"),
        (lambda: broken(message_bytes=lambda x, leading: Traffic({"value": 2.5})), "not an int"),
    ],
)
def test_a_broken_mixer_is_caught(make, message):
    with pytest.raises(AssertionError, match=message):
        check_mixer(make)


def test_a_wrong_loop_is_caught():
    with pytest.raises(AssertionError, match="the plain loop"):
        check_mixer(ddjax.weighted_average, loop=lambda x, w: w.T @ x + 0.1)


def test_a_broken_algorithm_is_caught():
    def reports_too_little(population):
        local = ddjax.local(population)

        def round(key, state, problem):
            state, info = local.round(key, state, problem)
            return state, info._replace(steps=info.steps[:2])

        return local._replace(round=round)

    with pytest.raises(AssertionError, match=r"info.steps has shape \(2,\)"):
        check_algorithm(reports_too_little)


@pytest.mark.parametrize(
    "call", [lambda count: jax.debug.callback(print, count), lambda count: jax.debug.print("{}", count)]
)
def test_a_round_that_calls_back_to_the_host_is_caught(call):
    def calls_back(population):
        made = algorithm("local", population)

        def round(key, state, problem):
            call(state.round)
            return made.round(key, state, problem)

        return made._replace(round=round)

    with pytest.raises(AssertionError, match="calls back to the host"):
        check_algorithm(calls_back)
