"""Strategies that visit only the links of a large graph give the results of its whole matrix."""

import jax
import numpy as np
import pytest
from testlib.small import jit

from ddjax.mixing import MIXERS
from ddjax.networks import Faulty, as_network, build_topology


@pytest.mark.second_tier("training")
@pytest.mark.parametrize(
    ("topology", "mixing"), [("random_matching", "average"), ("fresh_random_regular:4", "krum"), ("path", "adaptive")]
)
def test_links_mix_as_the_dense_matrix_does(float64, topology, mixing):
    mixer = MIXERS.parse(mixing).build()
    x = np.random.default_rng(0).normal(size=(64, 5))

    def mix_three_times(network, x):
        def mix(carry, key):
            return mixer.mix(key, *carry, network.at_round(key, 0))[:2], None

        return jax.lax.scan(mix, (x, mixer.init(x, 1)), jax.random.split(jax.random.key(0), 3))[0][0]

    networks = [build_topology(topology, 64, product=product).network for product in ("", "dense")]
    sparse, dense = (jit(mix_three_times)(Faulty(as_network(network), 0.3), x) for network in networks)
    np.testing.assert_allclose(sparse, dense, atol=1e-10)
