"""Exact averages over a tree or at a server: the mean, the messages counted by hand, and what compression keeps."""

import re

import jax
import jax.numpy as jnp
import networkx
import numpy as np
import pytest
from testlib.small import compressor, jit, make_learners, rounds, small_problem

import ddjax
from ddjax.backend.plan import ExecutionPlan
from ddjax.networks import build_topology
from ddjax.networks.relays import find_relay_paths
from ddjax.networks.topology import Request, topology_from_graphs
from ddjax.testing import check_mixer

KEY = jax.random.key(0)


@pytest.mark.second_tier("training")
@pytest.mark.slow
def test_the_tree_gives_the_mean():
    check_mixer(ddjax.tree, loop=lambda x, w: np.broadcast_to(x.mean(0), x.shape))


@pytest.mark.slow
@pytest.mark.parametrize("product", ["dense", "gather"])
@pytest.mark.parametrize("members", [range(12), (1, 4, 5, 9, 11)])
def test_messages_take_shortest_paths(product, members):
    """On the way up, each message stops at the next member; on the way down, a device hears the mean once."""
    built = build_topology("erdos_renyi:0.25", 12, seed=1, product=product)
    graph = networkx.from_scipy_sparse_array(built.matrices[0])
    paths = find_relay_paths(built.network.at_round(KEY, 0).sent, np.array(members))
    root, up, hearing = members[0], 0, set()
    for member in members[1:]:
        place, distance = member, networkx.shortest_path_length(graph, root)
        while place == member or place not in members:
            hearing.add(place)
            place = min(near for near in graph[place] if distance[near] < distance[place])
            up += 1
        assert members[paths.parents[members.index(member)]] == place
        while place != root:
            hearing.add(place)
            place = min(near for near in graph[place] if distance[near] < distance[place])
    assert (paths.up.sum(), paths.down.sum()) == (up, len(hearing))


@pytest.mark.parametrize("spec", ["uint8", "top_k:0.2"])
@pytest.mark.parametrize("make", [ddjax.tree, ddjax.server])
def test_compression_loses_nothing_for_good(make, spec):
    """Devices change for three rounds, and then only wait: they end at the mean of all changes."""
    start, rng = np.linspace(-1, 1, 40, dtype=np.float32), np.random.default_rng(0)
    x, mixer = jnp.tile(start, (6, 1)), make(compressor(spec))
    network = build_topology("ring", 6).network.at_round(KEY, 0)
    state, mix, mean = mixer.init(x, 1), jit(mixer.mix), start.astype(float)
    for turn in range(60):
        change = rng.normal(size=x.shape).astype(np.float32) * (turn < 3)
        mean += change.mean(0)
        x, state, _ = mix(jax.random.key(turn), x + change, state, network)
    np.testing.assert_allclose(x, np.tile(mean, (6, 1)), atol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize("width", [1, 3])
def test_compressed_sums_equal_a_loop_over_the_devices(monkeypatch, float64, width):
    """In a binary tree, device `n` sends to `(n − 1) // 2`. A block of three splits both levels and siblings."""
    monkeypatch.setattr(ExecutionPlan, "choose_sender_block", lambda *arguments: width)
    x = np.random.default_rng(0).normal(size=(12, 4, 3))
    rounding = compressor("bits:2")
    mixer = ddjax.tree(rounding)
    network = topology_from_graphs([networkx.full_rary_tree(2, 12)], Request(12)).network.at_round(KEY, 0)
    mean, state, _ = jit(mixer.mix)(KEY, x, mixer.init(x, 2), network)

    compress = jit(lambda n, x: rounding.compress(jax.random.fold_in(jax.random.split(KEY, 12)[n], 0), x))
    sums = x.copy()
    for n in range(11, 0, -1):
        message = np.asarray(compress(n, sums[n]))
        sums[n] -= message
        sums[(n - 1) // 2] += message
    step = np.asarray(compress(0, sums[0] / 12))
    sums[0] -= 12 * step
    np.testing.assert_allclose(mean, np.broadcast_to(step, x.shape), atol=1e-12)
    np.testing.assert_allclose(state.rows[1], sums, atol=1e-12)


def test_a_nearly_constant_message_is_compressed_to_numbers():
    x = np.float32([0, 1e-45, 1e-38])
    assert np.isfinite(compressor("uint8").compress(KEY, x)).all()


@pytest.mark.second_tier("training")
@pytest.mark.slow
@pytest.mark.parametrize("system", [ddjax.fedavg, ddjax.scaffold])
def test_servers_compress_both_ways(system):
    """A compressor that keeps everything changes nothing; a device that missed an answer gets the whole next one."""
    problem = small_problem()
    plain, kept = (
        rounds(system(make_learners(), compressor=part), problem, 3)[0] for part in (None, compressor("identity"))
    )
    np.testing.assert_allclose(*(jax.tree.leaves(state.params)[0] for state in (plain, kept)), rtol=1e-5)
    whole, coded = (
        system(make_learners(), compressor=part).message_bytes(problem) for part in (None, compressor("uint8"))
    )
    some = system(make_learners(), compressor=compressor("uint8"), fraction=0.5).message_bytes(problem)
    assert list(some.down.values()) == list(whole.down.values())
    assert some.up == coded.up == coded.down
    assert sum(coded.up.values()) < sum(whole.up.values()) / 2


def test_a_compressed_message_does_not_copy_the_sums_of_all_devices(optimized):
    """A copy in the loop over senders makes the time of a round quadratic in the number of devices."""
    key, x, mixer = jax.random.key(0), jnp.zeros((24, 64, 10)), ddjax.tree(compressor("uint8"))
    network = ddjax.build_topology("ring", 24).network.at_round(key, 0)
    program = jax.jit(mixer.mix).lower(key, x, mixer.init(x, 2), network).compile().as_text()
    loops = program.partition("\nENTRY")[0]
    assert "f32[24,64,10]" in loops
    assert not re.search(r"f32\[24,64,10\]\S* copy", loops)
