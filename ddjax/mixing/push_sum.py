"""Push-sum: exact averages on directed graphs."""

import math

import jax
import jax.numpy as jnp

from ddjax.calls import record_call
from ddjax.mixing.registry import MIXERS, MixerEntry
from ddjax.networks import NetworkRound
from ddjax.stacked import expand_like, fill_missing, stacked_bytes, without_statistics
from ddjax.types import Mixer, MixerState, PyTree, Traffic, working_dtype


@record_call
def push_sum() -> Mixer:
    """Push-sum (Kempe, Dobra, Gehrke, FOCS 2003): exact averages on directed graphs.

    A device needs to know only its out-neighbours. It stores a numerator `u_n` and a weight `w_n`, which are mixed with
    a column-stochastic matrix; the device's value is `x_n = u_n / w_n`. Changes of `x` since the last mixing are added
    to the numerator. Within `dsgd` these changes are gradient steps, and the result is stochastic gradient push (Assran
    et al., ICML 2019, algorithm 1). A message contains the numerator and the weight. When parameters are mixed, the
    weight is a single number. When soft decisions are mixed, there is one weight per reference example.

    In the algorithm `distillation` with the consensus rule `gradient`, a device moves its distillation targets toward
    its own soft decisions by a step `δ`. This step comes after mixing. The next round therefore trains on the estimate
    `u / w + δ` instead of `(u + δ) / w`. The mean over devices is still preserved.

    Examples:
      >>> mixer = ddjax.push_sum()
      >>> mixer.message_bytes(x, 1).peer  # a number and its weight, 4 bytes each
      {'numerator and weight': 8}
    """

    def init(x: PyTree, leading: int) -> MixerState:
        weight = jnp.ones(jax.tree.leaves(x)[0].shape[:leading])
        return MixerState((weight, jax.tree.map(lambda leaf: jnp.zeros(leaf.shape, leaf.dtype), x)))

    def mix(key: jax.Array, x: PyTree, state: MixerState, network: NetworkRound):
        weight, last = state.rows
        # The numerator is u + (x − last), where u = w · last. Before the first mixing, w is 1 and last is 0, so the
        # numerator is x.
        numerator = jax.tree.map(lambda x, last: x + (expand_like(weight, x) - 1) * last, x, last)
        # The change of a running statistic has the weight w, too; with w < 1, a variance could otherwise become
        # negative.
        numerator = fill_missing(without_statistics(numerator), jax.tree.map(lambda x: expand_like(weight, x) * x, x))
        weight = network.received.product(weight)
        x = jax.tree.map(lambda u: u / expand_like(weight, u), network.received.product(numerator))
        return x, MixerState((weight, x)), Traffic({"numerator and weight": network.sent.broadcasts()})

    def message_bytes(x: PyTree, leading: int) -> Traffic:
        rows = math.prod(jax.tree.leaves(x)[0].shape[1:leading])
        return Traffic({"numerator and weight": stacked_bytes(x) + working_dtype().itemsize * rows})

    needs = {"lossless", "running"}
    traits = {"linear"}
    return Mixer(init, mix, message_bytes, name="push_sum", weights="column", needs=needs, traits=traits)


MIXERS.add(MixerEntry("push_sum", push_sum, contents={"numerator and weight": "numerators of {value}, with weights"}))
