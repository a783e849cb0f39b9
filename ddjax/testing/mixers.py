"""Checks of a mixer."""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ddjax.backend import sharding
from ddjax.mixing import check_mixing
from ddjax.networks import Network, as_network, build_topology
from ddjax.testing.base import assert_float64, assert_same_shapes, assert_trees_close, check_traffic
from ddjax.types import Mixer, MixerState, PyTree

_DEVICES, _TIMES = 6, 3


def check_mixer(
    make: Callable[[], Mixer],
    *,
    topology: str = "exponential",
    loop: Callable[[np.ndarray, np.ndarray], np.ndarray] | None = None,
) -> None:
    """Check a mixer (an aggregation rule) by applying it to model parameters and to soft decisions.

    A mixer must:

    - give the same numbers with and without compilation, with dense and sparse matrices, and with and without sharding
      over several accelerators;
    - keep shapes and dtypes (float64 included), and work when JAX reuses the buffers of its arguments (donation);
    - preserve the mean over devices, unless its `traits` include `biased`;
    - list the same message types in its message counts and in `message_bytes`.

    Args:
      make: function that makes the mixer. It is called in both single and double precision.
      topology: specification of a fixed graph that the mixer accepts.
      loop: optional reference implementation, `(x [N, P], W [N, N]) → [N, P]`. It computes the first mixing step as a
        plain loop over devices in NumPy. The mixer must give the same result.

    Raises:
      AssertionError: a check fails; the message says what is wrong.
      InputError: the mixer rejects the topology.

    Examples:
      >>> check_mixer(ddjax.weighted_average, loop=lambda x, w: np.stack([w[n] @ x for n in range(len(w))]))
    """
    mixer = make()
    dense, links = (
        as_network(build_topology(topology, _DEVICES, stochastic=mixer.weights, product=product).network)
        for product in ("dense", "gather")
    )
    check_mixing(mixer, dense)
    keeps_mean = "biased" not in mixer.traits
    if keeps_mean and mixer.weights == "row":
        # Many mixers keep the mean only if the matrix is symmetric.
        directed = as_network(build_topology("directed_ring", _DEVICES, stochastic="row").network)
        _check_mean(_random_soft_decisions(), _mix_repeatedly(mixer, _random_soft_decisions(), 2, directed)[0])
    for leading, x in ((1, _random_parameters()), (2, _random_soft_decisions())):
        compiled = _mix_repeatedly(mixer, x, leading, dense)
        assert_trees_close(_mix_repeatedly(mixer, x, leading, dense, compile=False), compiled, "compiled or not")
        try:
            *gathered, counts = _mix_repeatedly(mixer, x, leading, links)
        except (TypeError, ValueError, IndexError) as error:
            raise AssertionError(
                "the mixer fails on a matrix that is stored by links, as those of large graphs are: there, `links()` "
                "has the shape [E], not [N, N]; use the methods of `MixingMatrix`, which work on both"
            ) from error
        assert_trees_close(tuple(gathered), compiled[:2], "a dense matrix or links")
        by_link = links.at_round(jax.random.key(0), jnp.int32(0)).sent.links().shape
        check_traffic(counts, mixer.message_bytes(x, leading), by_link, _DEVICES)
        mixed, state, sent = compiled
        assert_same_shapes(mixed, x, "what is mixed")
        assert_same_shapes(
            state, jax.eval_shape(lambda x, leading=leading: mixer.init(x, leading), x), "the mixer's state"
        )
        check_traffic(sent, mixer.message_bytes(x, leading), (_DEVICES, _DEVICES), _DEVICES)
        if keeps_mean:
            _check_mean(x, mixed)
        _check_rows(state, x, leading)
    if jax.device_count() > 1:
        _check_shards(mixer, dense)
    with jax.enable_x64(True):
        wide = _random_soft_decisions().astype(np.float64)
        network = as_network(dense)
        mixed = jax.eval_shape(lambda x: _mix_repeatedly(make(), x, 2, network, 1, compile=False)[:2], wide)
        assert_float64(mixed, "mixed")
    if loop:
        _check_loop(mixer, dense, loop)


def _random_parameters() -> PyTree:
    first, second = jax.random.split(jax.random.key(1))
    return {"a": jax.random.normal(first, (_DEVICES, 3, 2)), "b": jax.random.normal(second, (_DEVICES, 4))}


def _random_soft_decisions() -> jax.Array:
    return jax.nn.softmax(jax.random.normal(jax.random.key(2), (_DEVICES, 5, 4)))


def _mix_repeatedly(
    mixer: Mixer, x: PyTree, leading: int, network: Network, times: int = _TIMES, compile: bool = True
) -> Any:
    """Apply the mixer `times` times, each time with a new key; with `compile`, jit it and donate its arguments."""
    state = mixer.init(x, leading)
    sent = None
    mix = jax.jit(mixer.mix, donate_argnums=(1, 2)) if compile else mixer.mix
    x = jax.tree.map(jnp.copy, x)
    for number in range(times):
        round = network.at_round(jax.random.key(number), jnp.int32(number))
        x, state, sent = mix(jax.random.key(number), x, state, round)
        # Two outputs must not share a buffer that is donated in the next call.
        x, state = jax.tree.map(jnp.copy, (x, state))
    return x, state, sent


def _check_shards(mixer: Mixer, network: Network) -> None:
    for leading, x in ((1, _random_parameters()), (2, _random_soft_decisions())):
        with jax.set_mesh(sharding.make_device_mesh()):
            shards = jax.tree.map(np.asarray, _mix_repeatedly(mixer, x, leading, network))
        assert_trees_close(shards, _mix_repeatedly(mixer, x, leading, network), "one shard or several")


def _check_mean(x: PyTree, mixed: PyTree) -> None:
    mean_after, mean_before = (jax.tree.map(lambda leaf: leaf.mean(0), tree) for tree in (mixed, x))
    assert_trees_close(mean_after, mean_before, "the mean over devices")


def _check_rows(state: MixerState, x: PyTree, leading: int) -> None:
    start = jax.tree.leaves(x)[0].shape[:leading]
    for leaf in jax.tree.leaves(state.rows):
        assert leaf.shape[:leading] == start, (
            f"state.rows has a leaf of shape {leaf.shape}, which must begin with {start}"
        )


def _check_loop(mixer: Mixer, network: Network, loop: Callable[[np.ndarray, np.ndarray], np.ndarray]) -> None:
    x = np.asarray(_random_parameters()["b"])
    expected = loop(x.astype(float), network.sample_matrices()[0].toarray())
    mixed, _, _ = _mix_repeatedly(mixer, jnp.asarray(x), 1, network, times=1)
    assert_trees_close(mixed, expected, "the plain loop")
