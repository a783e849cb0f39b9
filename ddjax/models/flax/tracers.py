"""Repair of NNX's test for arrays in those versions of Python in which this test misses JAX's tracers.

NNX tests with `isinstance(value, Union[jax.Array, …])` whether an attribute is an array. In Python 3.11, 3.12.1 and
3.13.0, a `Union` looks only at the class of the value, which for a tracer is no subclass of `jax.Array`. A plain array
of a module that is constructed under a trace then becomes a static field, and the tracer leaks. The test has no hook.
"""

import sys
import typing

from flax import nnx


class _AcceptsInstances(type):
    """Metaclass that accepts instances of other classes, as that of `jax.Array` accepts tracers."""

    def __instancecheck__(cls, instance: object) -> bool:
        return True


def repair_array_test() -> None:
    """Replace NNX's `Union` by the tuple of its members if that makes a difference; later Pythons treat both alike."""
    graph = sys.modules[nnx.split.__module__]
    members = typing.get_args(getattr(graph, "LeafType", None))
    probe: typing.Any = typing.Union[_AcceptsInstances("Anything", (), {}), None]  # noqa: UP007 (`|` has no such fault)
    if members and not isinstance(0, probe):
        vars(graph)["LeafType"] = members
