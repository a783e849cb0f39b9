"""Where examples lie: flat, and private ones with the devices that hold them."""

import os
import subprocess
import sys
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from testlib.small import image_problem, make_learners, small_problem

import ddjax
from ddjax.backend import sharding
from ddjax.backend.placement import Examples, as_flat_examples, assign_rows_to_shards, place_problem
from ddjax.stacked import tree_shapes

ROOT = Path(__file__).parents[2]


@pytest.mark.parametrize("shape", [(7,), (7, 5), (7, 3, 2)])
def test_flat_examples_are_read_as_the_array_is(shape):
    x = np.arange(np.prod(shape), dtype=np.float32).reshape(shape)
    lying = jax.device_put(as_flat_examples(x))
    assert (lying.shape, lying.ndim, lying.dtype, len(lying)) == (x.shape, x.ndim, x.dtype, len(x))
    assert lying.rows.ndim == min(2, x.ndim)
    for index in (3, slice(2, 5), np.array([[6, 0], [1, 1]])):
        np.testing.assert_array_equal(lying[index], x[index])
    np.testing.assert_array_equal(np.asarray(lying), x)
    rows = jnp.array([[0, 1], [2, 3]])
    np.testing.assert_array_equal(jax.jit(jax.vmap(lambda rows: lying[rows]))(rows), x[rows])


@pytest.mark.second_tier("training")
def test_examples_are_used_as_an_array_is():
    x = np.arange(12, dtype=np.float32).reshape(3, 2, 2)
    lying = jax.device_put(as_flat_examples(x))
    uses = [
        lambda x: 1 - x / 2 + x,
        lambda x: np.ones(2) @ x,
        lambda x: -x,
        lambda x: x == 3,
        lambda x: x != 3,
        lambda x: x.reshape(len(x), -1).T,
        lambda x: x.astype(int).mean(0),
        lambda x: x[:, 1],
        lambda x: x[..., 0],
        lambda x: x[x > 4],
        lambda x: x[x.sum((1, 2)) > 6],
        lambda x: np.mean(x, 0),
        lambda x: np.array(x.tolist()),
    ]
    for use in uses:
        np.testing.assert_array_equal(use(lying), use(x))
    np.testing.assert_array_equal(jnp.concatenate([lying, lying]), np.concatenate([x, x]))
    np.testing.assert_array_equal(jax.vmap(lambda row: row.sum() + len(row))(lying), x.sum((1, 2)) + 2)
    assert not hasattr(lying, "colour")


@pytest.mark.second_tier("training")
def test_an_algorithm_predicts_on_the_examples_of_a_placed_problem():
    problem = image_problem()
    algorithm = ddjax.dsgd(make_learners(("mlp",), 4, (8, 8)), ddjax.weighted_average())
    state = algorithm.init(jax.random.key(0), problem)
    placed = place_problem(problem, sharding.make_device_mesh(), [4])
    np.testing.assert_array_equal(algorithm.predict(state, placed.x_test), algorithm.predict(state, problem.x_test))


@pytest.mark.parametrize("shards", [2, 3, 4])
@pytest.mark.parametrize("groups", [[7], [3, 4], [1, 1, 5]])
def test_each_shard_holds_the_rows_of_its_devices_and_no_others(shards, groups):
    """Against a plain loop over devices; a device's examples keep their order, and may be another's too."""
    rng = np.random.default_rng(0)
    counts = rng.integers(1, 6, 7).astype(np.int32)
    indices = rng.integers(0, 50, (7, 5)).astype(np.int32)
    layout = assign_rows_to_shards(indices, counts, shards, groups, 50)
    assert layout.total % shards == 0
    part, start, held = layout.total // shards, 0, np.zeros(shards, int)
    for size in groups:
        each = -(-size // shards)
        for place in range(size):
            n, shard = start + place, place // each
            rows = layout.indices[n, : counts[n]]
            assert ((rows >= shard * part) & (rows < (shard + 1) * part)).all()
            np.testing.assert_array_equal(layout.source[rows], indices[n, : counts[n]])
            held[shard] += counts[n]
        start += size
    assert part == held.max()


def test_shapes_are_laid_out_as_arrays_are():
    problem = small_problem(devices=8, partition="iid")
    described = tree_shapes(problem)._replace(network=problem.network)
    mesh = sharding.make_device_mesh()
    placed = place_problem(described, mesh, [8])
    assert isinstance(placed.x, Examples)
    assert jax.tree.map(lambda leaf: leaf.shape, place_problem(problem, mesh, [8])) == jax.tree.map(
        lambda leaf: leaf.shape, placed
    )


def test_examples_end_where_they_end():
    x = jnp.arange(6.0).reshape(3, 2)
    np.testing.assert_array_equal(list(as_flat_examples(x)), x)


@pytest.mark.second_tier("training")
def test_programs_are_lowered_by_shape():
    problem = image_problem()
    algorithm = ddjax.dsgd(make_learners(("mlp",), 4, (8, 8)), ddjax.weighted_average())
    there = ddjax.Simulation(algorithm, problem)
    described = tree_shapes(problem)._replace(network=problem.network)
    planned = ddjax.Simulation(algorithm, described, mesh=sharding.make_device_mesh())
    for what in ("advance", "measure"):
        texts = [simulation.lower(what).as_text() for simulation in (there, planned)]
        assert texts[0] == texts[1]
        assert "while" in texts[0]


# A large data set on four shards: what a shard holds, what the loop over rounds and start-up exchange.
SPREAD = """
import re
import jax, numpy as np
import ddjax
from ddjax.backend import sharding
from ddjax.networks import as_network, build_topology
from ddjax.types import Problem
from testlib.small import make_learners

devices, held, features = 8, 500, 64
rng = np.random.default_rng(0)
x = rng.standard_normal((devices * held, features), np.float32)
problem = Problem(
    x, rng.integers(3, size=len(x), dtype=np.int32), np.arange(len(x), dtype=np.int32).reshape(devices, held),
    np.full(devices, held, np.int32), x[:8], as_network(build_topology("ring", devices).network), x[:4],
    np.zeros(4, np.int32))
simulation = ddjax.Simulation(
    ddjax.dsgd(make_learners(size=devices, shape=(features,)), ddjax.weighted_average()), problem)
parts = simulation.problem.x.rows.addressable_shards
assert [part.data.nbytes for part in parts] == [x.nbytes // 4] * 4
for number, part in enumerate(parts):
    np.testing.assert_array_equal(part.data, x[number * len(x) // 4 : (number + 1) * len(x) // 4])
text = simulation.lower().compile().as_text()
moved = re.findall(r"= (.*?) (?:all-gather|all-reduce|all-to-all|collective-permute)\\(", text)
sizes = [np.prod([int(size) for size in shape.split(",") if size])
         for result in moved for shape in re.findall(r"\\w+\\[([\\d,]*)\\]", result)]
assert 0 < max(sizes) <= devices * 3 * features < x.size / 100, sizes  # at most all parameters
print("spread")
"""


# Sums over hops, and those of the matrix.
SHIFTED = """
import jax, numpy as np
from ddjax.backend import sharding
from ddjax.networks import as_network, build_topology

graphs = ("ring", 8), ("exponential", 16), ("directed_exponential", 12), ("directed_ring", 7)
for (spec, devices), product in ((("ring", 16), ""), *((graph, "shift") for graph in graphs)):  # first, an array
    stochastic = "column" if spec.startswith("directed") else "doubly"
    network = as_network(build_topology(spec, devices, product=product, stochastic=stochastic).network)
    x = jax.random.normal(jax.random.key(0), (devices, 3, 2))
    expected = np.einsum("nm,mab->nab", np.asarray(network.dense(), float), np.asarray(x, float))
    for shards in (2, 4):
        mesh = sharding.make_device_mesh(jax.devices()[:shards])
        with jax.set_mesh(mesh):
            found = jax.jit(lambda network, x: network.product(x))(
                *sharding.place_on_mesh((network, x), sharding.replicated_sharding(mesh)))
        np.testing.assert_allclose(np.asarray(found), expected, atol=1e-5, err_msg=f"{spec} {devices} {shards}")
print("sums")
"""

# A mixed network that predicts numbers: labels of other devices would show.
MIXED = """
import jax, numpy as np, optax
import ddjax
from ddjax.data.synthetic import synthetic_regression
from ddjax.backend.placement import place_problem
from ddjax.backend import sharding
from ddjax.learning import REGRESSION
from ddjax.models import build_model
from ddjax.networks import build_topology
from ddjax.types import Traffic

problem = ddjax.make_problem(
    synthetic_regression(0, 7, 200, 20), build_topology("ring", 7).network, partition="natural", reference_size=20)
groups = [
    ddjax.Group(ddjax.supervised_learner(build_model(name, (10,), 1), optax.sgd(0.01), task=REGRESSION), size)
    for name, size in (("linear", 3), ("mlp", 4))]
algorithm = ddjax.local(ddjax.Population(groups, 4))
found, again = [], problem
for shards in (1, 3):
    mesh = sharding.make_device_mesh(jax.devices()[:shards])
    simulation = ddjax.Simulation(algorithm, problem, mesh=mesh)
    state = simulation.init(jax.random.key(0))
    found.append(jax.tree.map(np.asarray, (simulation.begin(state).watch, simulation.measure(state))))
    # What lies on one mesh can be laid on another, and for other groups.
    for layout in ([7], [3, 4]):
        again = place_problem(again, mesh, layout)
    for n in range(7):
        rows = [np.asarray(one.private_indices)[n, : problem.private_counts[n]] for one in (problem, again)]
        np.testing.assert_array_equal(np.asarray(again.x)[rows[1]], np.asarray(problem.x)[rows[0]])
jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, rtol=1e-5), *found)

# The examples of a state without `devices` are spread for one group, so each architecture must fetch its own.
import collections
Unnamed = collections.namedtuple("Unnamed", "round models")
def round_unnamed(key, state, problem):
    after, info = algorithm.round(key, ddjax.types.DevicesState(*state), problem)
    return Unnamed(*after), info
unnamed = algorithm._replace(
    init=lambda key, problem: Unnamed(*algorithm.init(key, problem)), round=round_unnamed,
    predict=lambda state, x: algorithm.predict(ddjax.types.DevicesState(*state), x))
ends = []
for simulation in simulation, ddjax.Simulation(unnamed, problem, mesh=mesh):
    key = jax.random.key(0)
    ends.append(jax.tree.leaves(simulation.advance(key, simulation.init(key), simulation.zeros(), 2)[0]))
jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, atol=1e-6), *ends)
print("mixed")
"""


@pytest.mark.second_tier("accelerators")
def test_on_several_shards_examples_lie_with_their_devices_and_sums_are_the_same():
    flags = f"{os.environ.get('XLA_FLAGS', '')} --xla_force_host_platform_device_count=4"
    variables = {"PYTHONPATH": f"{ROOT}:{ROOT / 'tests'}", "XLA_FLAGS": flags}
    command = [sys.executable, "-c", SPREAD + SHIFTED + MIXED]
    done = subprocess.run(command, env=os.environ | variables, capture_output=True, text=True, timeout=600)
    assert done.stdout.split() == ["spread", "sums", "mixed"], done.stderr
