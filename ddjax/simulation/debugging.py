"""Simulation without compilation, in which a user's hooks receive concrete arrays instead of JAX tracers."""

import contextlib
import traceback
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import jax
import jax.numpy as jnp

from ddjax.backend.eager import infer_shapes, mute_debugging
from ddjax.backend.mistakes import explain_mistakes, find_users_frames, quote_line
from ddjax.errors import InputError
from ddjax.simulation.loop import call_init, call_round, make_round_keys
from ddjax.simulation.simulation import Simulation
from ddjax.simulation.totals import Totals
from ddjax.types import Problem


class EagerSimulation(Simulation):
    """Simulation that runs eagerly (without compilation), one device after another, on a single accelerator.

    `print`, `breakpoint` and Python's control flow therefore work in a user's hooks. The results are those of
    `Simulation` up to rounding. If a round produces a NaN, `advance` raises an `InputError` that says where the first
    NaN was computed.
    """

    def __init__(self, *arguments: Any, **options: Any):
        with jax.disable_jit(), mute_debugging():
            options.update(compiles_values=True, inspects=False)
            super().__init__(*arguments, **options)

    @contextlib.contextmanager
    def _tracing(self, state: Any) -> Iterator[Callable[[], jax.stages.Traced]]:
        yield partial(self._trace, state)

    def _trace(self, state: Any) -> jax.stages.Traced:
        """Trace a round or, if its hooks need real arrays, a stand-in with results of the same shapes."""
        with jax.disable_jit(False), contextlib.suppress(Exception), super()._tracing(state) as trace:
            return trace()
        algorithm = self.algorithm
        key = jax.random.key(0)
        _, info = infer_shapes(
            partial(call_round, algorithm), key, call_init(algorithm, key, self.problem), self.problem, key
        )
        stand_in = jax.jit(lambda key, state, *inputs: (state, jax.tree.map(jnp.zeros_like, info)))
        with jax.disable_jit(False):
            return stand_in.trace(key, state, self.problem, self.hyperparameters)

    def _compile(self, traced: jax.stages.Traced) -> None:
        super()._compile(traced)
        algorithm = self.algorithm

        def init(key: jax.Array, problem: Problem, hyperparameters: Any) -> Any:
            with _eagerly():
                return call_init(algorithm, key, problem)

        def advance(
            key: jax.Array, state: Any, totals: Totals, problem: Problem, _: Any, until: Any, timing: Any, loops: Any
        ):
            while state.round < until and not (totals.failed | totals.watch.suspects).any():
                round_key, noise_key = make_round_keys(jax.random.fold_in(key, 1), state.round, problem)
                arguments = algorithm, round_key, state, problem, noise_key
                with _eagerly():
                    state, info = call_round(*arguments)
                    if any(jnp.isnan(leaf).any() for leaf in jax.tree.leaves((state, info)) if leaf.dtype.kind == "f"):
                        raise InputError(f"round {state.round}: {_find_first_nan(arguments)}")
                totals = totals.after(info, round_key, state.round - 1, problem, timing, self.message_bytes)
            return state, totals

        self._core = self._core._replace(init=None)
        self._init, self._advance = init, advance  # type: ignore[assignment]


@contextlib.contextmanager
def _eagerly() -> Iterator[None]:
    with jax.disable_jit(), explain_mistakes():
        yield


def _find_first_nan(arguments: tuple) -> str:
    """Repeat a round, and say where it first computes a NaN, or where a user's code first computes an infinity."""
    for infinities in (True, False):
        try:
            with jax.debug_nans(True), jax.debug_infs(infinities), mute_debugging():
                call_round(*arguments)
        except FloatingPointError as error:
            frames = find_users_frames(error)
            operation = str(error).partition("\n")[0].rpartition(" in ")[2]
            kind = "an infinity" if "(inf)" in str(error) else "the first NaN"
            if frames:
                return (
                    f"{kind} comes from the operation {operation} in "
                    f"{quote_line(frames[-1][0].f_code.co_filename, frames[-1][1])}"
                )
            if not infinities:
                inner = [entry for entry in traceback.extract_tb(error.__traceback__) if "/ddjax/" in entry.filename]
                return (
                    f"{kind} comes from the operation {operation} in ddjax's {inner[-1].name}; try a smaller learning "
                    "rate"
                )
    return "the state holds a NaN that no operation of this round has computed"
