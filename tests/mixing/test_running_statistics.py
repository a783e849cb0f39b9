"""Running statistics of BatchNorm stay valid in every message, and count with their full size."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx
from testlib.samples import sample
from testlib.small import compressor, normalized, one_round

import ddjax
from ddjax.algorithms import ALGORITHMS
from ddjax.experiments import Settings, build
from ddjax.mixing import COMPRESSORS
from ddjax.mixing.base import compress_messages, compressed_bytes
from ddjax.models import MODELS, ModelEntry, by_name
from ddjax.stacked import mark_statistics

LOSSY = ["float16", "uint8", "sign", "top_k:0.1", "random_k:0.1", "qsgd:2", "bits:2"]
LOSSY += ["unbiased_random_k:0.9", "unbiased_qsgd:64", "low_rank:1:3", "per_layer:sign"]
SMALL = {"dataset": "synthetic_classification:3:5", "devices": 4, "examples_per_device": 20, "models": "normalized"}


def test_all_lossy_compressors_of_parameters_are_tested():
    assert {spec.split(":")[0] for spec in LOSSY} == set(COMPRESSORS) - {"identity", "top_classes"}


@pytest.mark.parametrize("spec", LOSSY)
def test_only_parameters_are_compressed(spec):
    weight, variance = np.random.default_rng(0).normal(size=(2, 4, 30)).astype(np.float32)
    x = mark_statistics({"norm": {"var": variance, "weight": weight}}, {"norm": {"var": 0}})
    send = jax.jit(lambda x: compress_messages(compressor(spec), jax.random.key(0), jax.tree.map(jnp.negative, x)))
    sent = send(x)
    np.testing.assert_array_equal(sent["norm"]["var"], -variance)
    np.testing.assert_allclose(sent["norm"]["weight"], send(weight), 1e-5)
    assert compressed_bytes(compressor(spec), x) == compressor(spec).message_bytes((30,)) + 30 * 4


def compresses_parameters(entry):
    return "compressor" in entry.names and "parameters" in (entry.mixes, entry.sends)


# Each of these refuses a compressor, or fixes a mixer that does.
REFUSING = {"exact_diffusion", "gradient_tracking"}
REFUSING |= {"ffa_lora", "fedsa_lora"}  # these refuse a model without adapters
CASES = [{"algorithm": e.name} for e in ALGORITHMS.entries() if compresses_parameters(e) and e.name not in REFUSING]
CASES += [
    {"algorithm": "fedavg_per_architecture"},
    {"algorithm": "gradient_tracking", "mixing": "choco"},
    {"algorithm": "dsgd", "mixing": "server"},
    {"algorithm": "fedavg", "participation": 0.5},
    {"algorithm": "distillation", "parameters_every": 1, "parameter_mixing": "tree"},
]


def name_case(case):
    return "-".join(map(str, case.values()))


@pytest.mark.parametrize("case", sample(CASES, 2), ids=name_case)
def test_no_compressor_gets_statistics(case):
    """The size of each parameter is a multiple of 3, but that of the statistics is not. The round is only traced."""
    sizes = set()

    def model(shape, outputs, activation, rngs):
        norm = nnx.BatchNorm(*shape, use_bias=False, use_scale=False, rngs=rngs)
        return nnx.Sequential(norm, nnx.Linear(*shape, 6, rngs=rngs), nnx.Linear(6, outputs, rngs=rngs))

    def record(key, x):
        sizes.add(x.size)
        return x

    MODELS.add(ModelEntry("normalized", model))
    COMPRESSORS.add(ddjax.registry.Entry("recording", lambda: ddjax.mixing.Compressor(record, lambda shape: 0)))
    build(Settings(**SMALL, **case, compressor="recording"))
    assert {size % 3 for size in sizes} == {0}


@pytest.mark.second_tier("exhaustive")
@pytest.mark.parametrize("case", sample(CASES, 0, slow=1), ids=name_case)
def test_no_algorithm_compresses_statistics(case):
    """A compressor that loses everything gives the statistics of one that loses nothing, while nothing is learned."""
    MODELS.add(ModelEntry("normalized", normalized))
    nothing = ddjax.mixing.Compressor(lambda key, x: 0 * x, lambda shape: 0)
    COMPRESSORS.add(ddjax.registry.Entry("nothing", lambda: nothing))
    case = case | ({"homogenize_after": 2} if case["algorithm"] == "idkd" else {})
    case |= {"choco_step_size": 1e-9} if "choco" in case.values() else {}  # else parameters move towards their copies
    entry = ALGORITHMS[case["algorithm"]]
    if entry.mixes == "parameters" and "mixing" in {*entry.uses} - {*entry.fixed}:
        case = {"mixing": "average"} | case  # else only the first compressor gets CHOCO
    results = []
    for spec in ("nothing", "identity"):
        settings = Settings(**SMALL, **case, compressor=spec, learning_rate=1e-12, rounds=3)
        *_, (snapshot, _) = build(settings).iterate()
        state = snapshot.state
        results.append(by_name(state.devices[0].params if hasattr(state, "devices") else state.params))
    *_, name = (name for name in results[0] if name.endswith(".var"))  # of the proxy, if there is one
    assert abs(results[0][name] - 1).max() > 0.01
    np.testing.assert_allclose(results[0][name], results[1][name], rtol=1e-5)


@pytest.mark.second_tier("training")
def test_one_bit_per_parameter_learns_with_batch_norm():
    MODELS.add(ModelEntry("normalized", normalized))
    flags = SMALL | {"algorithm": "fedavg", "examples_per_device": 100, "local_epochs": 1, "rounds": 100}
    plain, compressed = (build(Settings(**flags, compressor=spec)).run()[-1] for spec in ("identity", "sign"))
    assert compressed.score.mean() > plain.score.mean() - 0.03
    parameters, statistics = (5 * 4 + 4) + 2 * 4 + (4 * 3 + 3), 2 * 4
    assert compressed.bytes.total == 100 * 2 * 4 * (4 + -(-parameters // 8) + 4 * statistics)


def test_push_sum_keeps_a_falling_variance_positive():
    """Device 0 keeps little weight, so the fall of its variance would outweigh its numerator."""
    network, mixer = one_round(np.array([[0.1, 0.01], [0.9, 0.99]], np.float32)), ddjax.push_sum()
    x = mark_statistics({"var": jnp.ones((2, 1))}, {"var": 0})
    x, state, _ = mixer.mix(None, x, mixer.init(x, 1), network)
    x, _, _ = mixer.mix(None, jax.tree.map(lambda variance: variance / 10, x), state, network)
    np.testing.assert_allclose(x["var"], 0.1, rtol=1e-5)


@pytest.mark.slow
def test_exact_diffusion_only_averages_statistics():
    """On a complete graph, the lazy matrix halves a device's distance from the mean."""
    MODELS.add(ModelEntry("normalized", normalized))
    experiment = build(Settings(**SMALL, algorithm="exact_diffusion", topology="complete", rounds=2))
    *_, (snapshot, _) = experiment.iterate()
    mixed, trained = by_name(snapshot.state.devices[0].params), by_name(snapshot.state.adapted)
    (name,) = (name for name in mixed if name.endswith(".var"))
    np.testing.assert_allclose(mixed[name], (trained[name] + trained[name].mean(0)) / 2, rtol=1e-5)
