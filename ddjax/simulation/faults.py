"""Simulation of faults: devices that miss a round keep their state, and lost messages are counted separately."""

import dataclasses
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from ddjax.errors import InputError
from ddjax.learning import draw_without_replacement, round_keys
from ddjax.learning.draws import count_from_fraction
from ddjax.networks.faults import list_rated_links
from ddjax.simulation.accounting import LOST
from ddjax.stacked import expand_like
from ddjax.types import Algorithm, Info, Problem, PyTree, Traffic


class ChurnState(NamedTuple):
    """State of an algorithm whose devices go online and offline.

    The fields of the wrapped `state` can be read directly as attributes of this object.

    Attributes:
      state: state of the algorithm.
      on: `[N]` bool, the devices that are online in the next round.
    """

    state: Any
    on: jax.Array

    def __getattr__(self, name: str) -> Any:
        """Return an attribute of the algorithm's state."""
        return getattr(self.state, name)


def with_faults(algorithm: Algorithm) -> Algorithm:
    """Wrap an algorithm to simulate the faults of a `Faulty` topology, such as device dropout and lost messages.

    Faults depend only on the PRNG keys of the run and its rounds, so all algorithms meet the same faults. Under partial
    participation, the participants are the devices that `fedavg` would sample at the same participation rate.
    """

    def init(key: jax.Array, problem: Problem) -> Any:
        state = algorithm.init(key, problem)
        network = problem.network
        if not network.churn:
            return state
        size = network.devices
        share = network.churn[0] / sum(network.churn)
        return ChurnState(state, jax.random.bernoulli(jax.random.fold_in(key, size + 1), share, [size]))

    def start(state: Any, problem: Problem) -> Any:
        begin = algorithm.extras["start"]
        return state._replace(state=begin(state.state, problem)) if problem.network.churn else begin(state, problem)

    def round(key: jax.Array, state: Any, problem: Problem) -> tuple[Any, Info]:
        keys = round_keys(key)
        network = problem.network
        before = state.state if network.churn else state
        present = state.on if network.churn else None
        if network.participation < 1:
            drawn = draw_without_replacement(
                keys.mix, network.devices, count_from_fraction(network.participation, network.devices)
            )
            participating = jnp.zeros(network.devices, bool).at[drawn].set(True)
            present = participating if present is None else present & participating
        training = present
        if network.training_rates is not None:
            training = jax.random.bernoulli(jax.random.fold_in(keys.graph, network.devices + 2), network.training_rates)
            training = training if present is None else training & present
        faulty = dataclasses.replace(network, present=present, training=training)
        after, info = algorithm.round(key, before, problem._replace(network=faulty))
        if present is not None:
            after = _restore_absent(present, after, before, algorithm.extras.get("shared", ()))
            info = _mask_absent(present, info)
        if network.message_loss:
            info = info._replace(
                messages=_split_lost_messages(info.messages, *network.arrivals(keys.graph, before.round))
            )
        if network.churn:
            leaving, returning = (1 / rounds for rounds in network.churn)
            switch_probability = jnp.where(state.on, leaving, returning)
            changes = jax.random.bernoulli(jax.random.fold_in(keys.graph, network.devices), switch_probability)
            after = ChurnState(after, state.on ^ changes)
        return after, info

    def message_bytes(problem: Problem) -> Traffic:
        sizes = algorithm.message_bytes(problem)
        if not problem.network.message_loss:
            return sizes
        return Traffic(*(kinds | {LOST + kind: size for kind, size in kinds.items()} for kinds in sizes))

    def check(problem: Problem) -> None:
        algorithm.check(problem)
        network = problem.network
        shapes: dict[str, tuple[int, ...]] = {"training_rates": (network.devices,)}
        if network.link_rates is not None:
            shapes["link_rates"] = jax.eval_shape(list_rated_links, network.inner)[0].shape
        for name, shape in shapes.items():
            if (rates := getattr(network, name)) is None:
                continue
            if np.shape(rates) != shape:
                raise InputError(f"{name} must be an array of shape {list(shape)}, as draw_rates returns it")
            if not (np.greater_equal(rates, 0) & np.less_equal(rates, 1)).all():
                raise InputError(f"{name} must be probabilities, between 0 and 1")
        if network.message_loss and not any(algorithm.message_bytes(problem)):
            raise InputError("this algorithm sends no messages, so none can be lost; leave out message_loss")

    extras = {**algorithm.extras, "start": start} if "start" in algorithm.extras else algorithm.extras
    return algorithm._replace(init=init, round=round, message_bytes=message_bytes, check=check, extras=extras)


def _restore_absent(present: jax.Array, after: Any, before: Any, shared: tuple[str, ...]) -> Any:
    """Restore the state from before the round for the devices that are not `present` `[N]`."""
    sizes = [jax.tree.leaves(stacked)[0].shape[0] for stacked in getattr(after, "devices", ())]
    groups = jnp.split(present, np.cumsum(sizes)[:-1])

    def keep(path: tuple, new: jax.Array, old: jax.Array) -> jax.Array:
        names = [getattr(key, "name", "") for key in path]
        # `MixerState.rest` does not belong to devices.
        if names[0] in ("round", *shared) or "rest" in names:
            return new
        mask = groups[path[1].idx] if names[0] == "devices" else present
        if new.shape[:1] != mask.shape:
            raise InputError(
                f"devices cannot be absent, because state{jax.tree_util.keystr(path)} has shape {list(new.shape)} and "
                "not a row for each device; leave out churn and participation, or name the field in extras['shared']"
            )
        return jnp.where(expand_like(mask, new), new, old)

    return jax.tree_util.tree_map_with_path(keep, after, before)


def _mask_absent(present: jax.Array, info: Info) -> Info:
    """Zero the losses, steps and server messages of the devices that are not `present` `[N]`."""

    def mask(tree: PyTree) -> PyTree:
        return jax.tree.map(lambda leaf: jnp.where(present, leaf, 0), tree)

    def mask_part(part: Any) -> Any:
        return part._replace(up=mask(part.up), down=mask(part.down)) if isinstance(part, Traffic) else mask(part)

    return jax.tree.map(mask_part, info, is_leaf=lambda part: isinstance(part, Traffic))


def _split_lost_messages(messages: Traffic, by_link: jax.Array, by_device: jax.Array) -> Traffic:
    """Split each message count into delivered and lost messages; the keys of the lost ones get the prefix `LOST`."""

    def split_lost(kinds: dict[str, Any], works: jax.Array) -> dict[str, Any]:
        arrived = {kind: counts * works for kind, counts in kinds.items()}
        return arrived | {LOST + kind: counts * ~works for kind, counts in kinds.items()}

    return Traffic(
        split_lost(messages.peer, by_link), split_lost(messages.up, by_device), split_lost(messages.down, by_device)
    )
