"""Helpers that the checks share."""

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ddjax.data import make_problem
from ddjax.data.synthetic import synthetic_classification
from ddjax.networks import build_topology
from ddjax.types import Problem, PyTree


def small_problem(topology: str = "ring", devices: int = 4, stochastic: str = "doubly") -> Problem:
    """Make a small problem with labelled non-IID data."""
    dataset = synthetic_classification(0, devices, 40 * devices, 30, classes=3, dimensions=5, heterogeneity=0.5)
    network = build_topology(topology, devices, stochastic=stochastic).network
    return make_problem(dataset, network, partition="quantity", reference_size=12)


def assert_trees_close(actual: PyTree, expected: PyTree, label: str, tolerance: float = 2e-5) -> None:
    """Assert that two pytrees agree, to within a relative and an absolute tolerance."""
    same_structure = str(jax.tree.structure(actual)) == str(jax.tree.structure(expected))
    assert same_structure, f"{label}: the structure differs"
    jax.tree.map(
        lambda a, b: np.testing.assert_allclose(a, b, rtol=tolerance, atol=tolerance, err_msg=label), actual, expected
    )


def assert_same_shapes(actual: PyTree, expected: PyTree, label: str) -> None:
    """Assert that two pytrees have the same structure, shapes and dtypes."""
    shapes = [jax.tree.map(lambda leaf: (leaf.shape, leaf.dtype), tree) for tree in (actual, expected)]
    assert shapes[0] == shapes[1], f"{label}: {shapes[0]} is not {shapes[1]}"


def assert_float64(tree: PyTree, label: str) -> None:
    """Assert that every floating-point leaf is float64."""
    for path, leaf in jax.tree_util.tree_leaves_with_path(tree):
        if jnp.issubdtype(leaf.dtype, jnp.floating):
            path_text = jax.tree_util.keystr(path)
            assert leaf.dtype == np.float64, f"{label}{path_text} is {leaf.dtype}, but jax_enable_x64 requires float64"


def check_traffic(messages: Any, sizes: Any, links: tuple[int, ...], devices: int) -> None:
    """Assert that `messages` and `sizes` list the same message types, and that all counts and sizes are valid.

    Args:
      messages: `Traffic` with the numbers of messages sent.
      sizes: `Traffic` with the bytes of one message of each type.
      links: expected shape of the per-link counts, `[N, N]` or `[E]`.
      devices: number of devices `N`.
    """
    for way, shape in (("peer", links), ("up", (devices,)), ("down", (devices,))):
        counts = getattr(messages, way)
        kind_sizes = getattr(sizes, way)
        assert counts.keys() == kind_sizes.keys(), (
            f"messages {way}: {sorted(counts)} are counted, but {sorted(kind_sizes)} have sizes"
        )
        for kind, count in counts.items():
            assert count.shape == shape, f"messages {way} {kind!r}: counts have shape {count.shape}, not {shape}"
            assert jnp.issubdtype(count.dtype, jnp.integer), f"messages {way} {kind!r}: counts are {count.dtype}"
            assert (np.asarray(count) >= 0).all(), f"messages {way} {kind!r}: a count is negative"
        for kind, size in kind_sizes.items():
            assert isinstance(size, int), f"messages {way} {kind!r}: bytes are a {type(size).__name__}, not an int"
            assert size > 0, f"messages {way} {kind!r}: a message has {size} bytes"
