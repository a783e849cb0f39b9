"""The state of distillation keeps all its attributes in the hands of code that sees only a named tuple."""

import copy
import pickle

import jax
import numpy as np
import pytest
from flax import serialization
from testlib import small

from ddjax.algorithms.consensus.state import State


def make_state(offset):
    """Return a state with other numbers in each attribute."""
    a, b, c, d, e, f, g, h = np.arange(8.0)[:, None] + offset
    state = State(a, (b,), c, d, {"copies": e}, (f,))
    return state._replace(other_tables={"c": g}, other_mixers=({"copies": h},), rows_unseen=np.array([offset > 0]))


COPIES = {
    "flax": lambda state: serialization.from_bytes(make_state(0), serialization.to_bytes(state)),
    "unpacked": lambda state: State(*state),
    "keywords": lambda state: State(**state._asdict()),
    "make": State._make,
    "mapped": lambda state: State(*jax.tree.map(np.copy, tuple(state))),
    "pickle": lambda state: pickle.loads(pickle.dumps(state)),
    "copy": copy.copy,
    "deepcopy": copy.deepcopy,
}


@pytest.mark.parametrize("way", COPIES)
def test_a_copy_has_all_attributes(way):
    state = make_state(10)
    copied = COPIES[way](state)
    assert jax.tree.structure(copied) == jax.tree.structure(state)
    assert np.concatenate(jax.tree.leaves(copied)).tolist() == [*range(10, 18), True]
    assert (
        copied._replace(rows_unseen=None).rows_unseen is State(*copied._replace(rows_unseen=None)).rows_unseen is None
    )
    assert state.rows_unseen == copied.rows_unseen == [True]


def test_a_state_can_be_a_prefix_of_another():
    axes = State(0, 0, 0, 0, 0, 0)
    state = State(*np.ones((5, 3)), (np.ones(3),))
    assert jax.vmap(lambda state: state.exchange[0] + state.round, (axes,))(state).tolist() == [2, 2, 2]


def test_a_loop_continues_after_flax_has_restored_its_state():
    problem = small.small_problem()
    algorithm = small.make_distillation(small.make_learners())
    step = small.jit(algorithm.round)
    start = algorithm.init(jax.random.key(0), problem)
    saved, _ = step(jax.random.key(1), start, problem)

    def continue_from(state):
        return jax.tree.leaves(step(jax.random.key(2), state, problem)[0])

    assert saved.rows_unseen.any()
    restored = serialization.from_bytes(start, serialization.to_bytes(saved))
    small.close(continue_from(restored), continue_from(saved), 0)
