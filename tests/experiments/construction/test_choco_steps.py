"""The default step size of CHOCO-Gossip."""

import jax
import numpy as np
import pytest

from ddjax.experiments import build
from ddjax.experiments.weaknesses import describe_weaknesses
from ddjax.mixing import COMPRESSORS
from ddjax.runs.descriptions.overview import describe_experiment

RUN = {"algorithm": "choco", "models": "linear", "devices": 9, "learning_rate": 0.1}
PARAMETERS = 650


def find_step(**settings):
    return build(**RUN | settings).settings.choco_step_size


def gossip(compressor, matrix, step):
    """Return the factor by which 300 rounds of CHOCO-Gossip change the variance between devices."""
    compress = jax.jit(jax.vmap(COMPRESSORS.parse(compressor).build().compress))
    x = np.random.default_rng(1).normal(size=(len(matrix), PARAMETERS))
    copies = np.zeros_like(x)
    for keys in jax.random.split(jax.random.key(1), (300, len(matrix))):
        copies += np.asarray(compress(keys, x - copies))
        x += step * (matrix @ copies - copies)
        if x.var(0).mean() > 1e6:
            break
    return x.var(0).mean()


@pytest.mark.parametrize(
    ("compressor", "topology"), [("top_k:0.1", "complete"), ("random_k:65", "ring"), ("bits:2", "torus")]
)
def test_the_default_reaches_consensus_and_is_near_the_limit_of_stability(compressor, topology):
    experiment = build(**RUN, compressor=compressor, topology=topology)
    matrix = experiment.topology.matrices[0].toarray()
    step = experiment.settings.choco_step_size
    assert gossip(compressor, matrix, step) < 0.01
    assert gossip(compressor, matrix, 2 * step) > 1


def test_a_fine_compressor_gives_plain_gossip_even_on_a_directed_graph():
    assert find_step(compressor="uint8", topology="directed_ring") == 1


@pytest.mark.parametrize(("algorithm", "compressor", "earlier"), [("beer", "random_k:0.1", 0.2), ("lead", "bits:2", 1)])
def test_a_coarse_compressor_gets_less_than_the_constant_of_the_paper(algorithm, compressor, earlier):
    settings = RUN | {"algorithm": algorithm, "compressor": compressor}
    assert find_step(**settings) < 0.7 * earlier


def test_each_mixer_of_a_run_gets_and_prints_its_own_step():
    settings = {"algorithm": "distillation", "mixing": "choco", "compressor": "uint8", "parameters_every": 2}
    experiment = build(**RUN | settings, parameter_compressor="random_k:0.3")
    text = "\n".join(describe_experiment(experiment))
    assert "--choco_step_size=1, because" in text
    assert "--parameter_choco_step_size=0.4, because" in text  # 4δ/3 on a ring


@pytest.mark.parametrize(("compressor", "is_biased"), [("", False), ("unbiased_random_k:0.6", False), ("sign", True)])
def test_lead_warns_of_a_biased_compressor(compressor, is_biased):
    warnings = [*describe_weaknesses(build(**RUN | {"algorithm": "lead", "compressor": compressor}))]
    assert any("lead needs an unbiased compressor" in text for text in warnings) == is_biased
