"""Simulated time and energy of the devices, under several hardware profiles at once."""

import dataclasses
import itertools
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from ddjax.algorithms.events import Activity
from ddjax.backend.sharding import to_host
from ddjax.networks import MixingMatrix
from ddjax.simulation.accounting import LOST
from ddjax.types import MISSED, RELAYED, Info, Traffic

# Orders of the stages of a round: communication after the local steps, communication before them, or the server's
# broadcast first and the upload last.
LOCAL_STEPS_FIRST = ("steps", "phase", "peer", "up", "down", "digest")
COMMUNICATION_FIRST = ("phase", "peer", "up", "down", "digest", "steps")
SERVER_FIRST = ("down", "steps", "phase", "up")
_JITTER_STREAM = 0x717E  # so that no other draw of a round has the same key


@jax.tree_util.register_dataclass
@dataclasses.dataclass(frozen=True)
class Timing:
    """Speed and power draw of `N` devices under `P` hardware profiles, from which time and energy are simulated.

    All devices download the reference set at the same time, if the algorithm sends it: before the first round or,
    with a growing window, in parts between the rounds. Only the first part takes a latency.

    Rounds are synchronous. In a round, a device computes, sends all its messages at once, and waits for its neighbours'
    messages. Device `n` begins the round at the time `t_n`, sends `S_n` bytes and receives `R_n` bytes. Below,
    `step_n` is row `n` of the attribute `step`, and likewise for the other attributes.

    - It finishes computing at `c_n = t_n + steps · step_n + phase_n`.
    - It finishes sending at `s_n = c_n + S_n · send_n`, because its links share its upload bandwidth.
    - It finishes receiving at `r_n = max(max_m (s_m + l_mn), min_m (c_m + l_mn) + R_n · receive_n)`, where `m` ranges
      over the devices that send to it. The first term is the arrival of the last message. The second term is the end of
      the download, which starts with the first message. The latency `l_mn` is the mean of the two devices' latencies.
    - It begins the next round at `max(s_n, r_n)`.

    Relayed messages (whose type begins with the prefix `RELAYED`) travel along a tree. A device sends them last, and
    only after the relayed messages that are addressed to it have arrived.

    A server waits for the last device, until `u = max_n (c_n + S_n · send_n + latency_n / 2)`. The server's answer has
    reached device `n` at `u + latency_n / 2 + R_n · receive_n`. No latency is added for a device that sends or receives
    nothing. The attribute `order` says when the server sends: after the uploads, or before the local steps, as in
    `fedavg`. A message that is lost takes as long as one that arrives.

    A device that returns after an absence may first have to fetch messages whose type begins with `MISSED`. That takes
    a round trip, their download, and `digest_n` for each of them. If messages are relayed, every device digests the
    result, even if it takes no step.

    If any device takes no optimizer step in a round, as under partial participation, all devices begin the next round
    together, when the slowest has finished. A device that does not participate uses no energy.

    This timing model ignores the server's processing time (including the sequential polling of devices in
    `dynamic_averaging`), pauses of a download between two messages, and packet headers. It also ignores the energy of
    waiting devices and of the server.

    Attributes:
      names: names of the profiles.
      step: `[N, P]` seconds of an optimizer step.
      phase: `[N, P]` seconds per round that a device needs to compute its messages, in addition to its optimizer steps.
      send: `[N, P]` seconds to send a byte.
      receive: `[N, P]` seconds to receive a byte.
      latency: `[N, P]` round-trip time in seconds between a device and the network core.
      compute_watts: `[N, P]` power while a device computes.
      radio_watts: `[N, P]` power while a device sends or receives.
      links: receivers and senders `[E]` of the links, sorted by receiver; `None` if message counts are dense `[N, N]`
        arrays, if they are one row `[1, N]` for all receivers, or if each round draws its links.
      digest: `[N, P]` seconds per round that a device needs to learn from the messages that it receives, in addition to
        its optimizer steps; `None` if this takes no time.
      order: order of the stages of a round. The computing stages are `steps`, `phase` and `digest`. The communication
        stages are `peer` (between devices), `up` (to the server) and `down` (from the server).
      parts: for each stage of the `order`, the numbers of the entries of `Info.operations` that it consists of. A stage
        without any takes the attribute of its name, or all messages of its direction.
      work: for each entry of `Info.operations`, the seconds `[N, P]` of one unit of it; `None` for a message.
      jitter: `[N, P]` random variation of the computing time; `None` for no variation. In each round, the computing
        time is multiplied by a log-normal factor with mean 1. `jitter` is the standard deviation of the factor's
        logarithm.
    """

    names: tuple[str, ...] = dataclasses.field(metadata={"static": True})
    step: Any
    phase: Any
    send: Any
    receive: Any
    latency: Any
    compute_watts: Any
    radio_watts: Any
    links: tuple[Any, Any] | None = None
    digest: Any = None
    order: tuple[str, ...] = dataclasses.field(default=LOCAL_STEPS_FIRST, metadata={"static": True})
    jitter: Any = None
    parts: tuple[tuple[int, ...], ...] = dataclasses.field(default=(), metadata={"static": True})
    work: tuple[Any, ...] = ()

    def with_jitter(self, key: jax.Array) -> Timing:
        """Return the `Timing` of one round, with the random variation of the computing times drawn from `key`."""
        if self.jitter is None:
            return self
        noise = jax.random.normal(jax.random.fold_in(key, _JITTER_STREAM), (len(self.step), 1))
        factor = jnp.exp(self.jitter * noise - self.jitter**2 / 2)
        computing = {name: getattr(self, name) for name in ("step", "phase", "digest", "work")}
        return dataclasses.replace(self, **jax.tree.map(lambda seconds: seconds * factor, computing))

    def with_links(self, matrix: MixingMatrix) -> Timing:
        """Return the `Timing` of a round whose messages travel along the links of this matrix."""
        receivers, senders = matrix.pairs()
        return dataclasses.replace(self, links=(receivers, senders)) if receivers.ndim == 1 else self

    def select_work(self, operations: Sequence[Any]) -> tuple[Any, ...]:
        """Return the entries of `Info.operations` that take computing time, with `None` in the other places."""
        return tuple(None if seconds is None else x for x, seconds in zip(operations, self.work, strict=False))

    def time_job(self, device: jax.Array, steps: jax.Array, noise: jax.Array, received: Any, sent: Any) -> jax.Array:
        """Return the seconds `[…, 3]` that devices need for the three stages of a job: download, training and upload.

        Only the first hardware profile is used. `noise` is a standard normal sample that determines the jitter. A job
        that transfers anything also takes the device's round-trip time.
        """

        def read(table: Any) -> Any:
            return 0 if table is None else jnp.asarray(table)[device, 0]

        computing = steps * read(self.step) + read(self.phase) + read(self.digest)
        computing *= jnp.exp(read(self.jitter) * noise - read(self.jitter) ** 2 / 2)
        receiving = received * read(self.receive) + (received > 0) * read(self.latency) / 2
        sending = sent * read(self.send) + (sent > 0) * read(self.latency) / jnp.where(received > 0, 2, 1)
        return jnp.stack([receiving, computing, sending], -1)

    def after(self, times: jax.Array, info: Info, message_bytes: Traffic) -> jax.Array:
        """Return the times `[N, P]` at which the devices finish a round, given their start `times`."""

        def traffic(messages: Traffic, direction: str, missed: bool = False) -> jax.Array:
            counts = getattr(messages, direction)
            sizes = getattr(message_bytes, direction)
            kinds = [kind for kind in counts if kind.removeprefix(LOST).startswith(MISSED) == missed]
            return sum((counts[kind] * float(sizes[kind]) for kind in kinds), jnp.zeros(len(steps)))[:, None]

        steps = info.steps[:, None]
        digest = 0 if self.digest is None else self.digest
        fetched = traffic(info.messages, "down", missed=True)
        current, earlier = _count_digests(info.messages, steps > 0, 1)
        computing = {"steps": steps * self.step, "phase": (steps > 0) * self.phase, "digest": current * digest}
        times = times + fetched * self.receive + (fetched > 0) * self.latency + earlier * digest
        for stage, parts in itertools.zip_longest(self.order, self.parts):
            messages = info.messages
            if parts and stage in computing:
                computing[stage] = sum(info.operations[part][:, None] * self.work[part] for part in parts)
            elif parts:
                messages = _add_messages([info.operations[part] for part in parts])
            if stage == "peer":
                times = self._peer(times, messages, message_bytes)
            elif stage == "up":  # the server waits for the last device
                up = traffic(messages, "up")
                arrivals = times + up * self.send + (up > 0) * self.latency / 2
                times = jnp.where((up > 0).any(), arrivals.max(0), times)
            elif stage == "down":
                down = traffic(messages, "down")
                times = times + down * self.receive + (down > 0) * self.latency / 2
            else:
                times = times + computing[stage]
        return jnp.where((steps == 0).any(), times.max(0), times)

    def _peer(self, times: jax.Array, messages: Traffic, message_bytes: Traffic) -> jax.Array:
        """Return the times at which the devices finish exchanging messages with peers, if they begin at `times`."""
        traffic = {kind: counts * float(message_bytes.peer[kind]) for kind, counts in messages.peer.items()}
        waves = [traffic.pop(kind) for kind in list(traffic) if kind.startswith(RELAYED)]
        if traffic:
            times = self._exchange(times, sum(traffic.values(), jnp.zeros(())))
        for wave in waves:  # a device sends after it has received; on a tree, this iteration reaches a fixed point

            def propagate(state: tuple[jax.Array, Any], wave: jax.Array = wave, start: jax.Array = times) -> tuple:
                begin, _ = state
                later = self._exchange(begin, wave, start)
                return later, (later != begin).any()

            begin, _ = jax.lax.while_loop(lambda state: state[1], propagate, (times, jnp.array(True)))
            times = begin + self._ends(wave)[0] * self.send
        return times

    def _ends(self, traffic: jax.Array) -> tuple[jax.Array, jax.Array]:
        """Return the bytes `[N, 1]` that each device sends and receives."""
        devices = len(self.step)
        if self.links is None and len(traffic) < devices:
            return traffic.T * (devices - 1), traffic.sum() - traffic.T
        if self.links is None:
            return traffic.sum(0)[:, None], traffic.sum(1)[:, None]
        sent, received = (jax.ops.segment_sum(traffic, ends, devices)[:, None] for ends in reversed(self.links))
        return sent, received

    def _exchange(self, times: jax.Array, traffic: jax.Array, start: jax.Array | None = None) -> jax.Array:
        """Return the times at which devices that begin at `times` have exchanged `traffic` (bytes per link).

        If `start` is given, return instead the later of `start` and the time at which each device has received all its
        messages.
        """
        if self.links is None and len(traffic) == len(times):  # a row for all receivers may have filled the diagonal
            traffic = jnp.fill_diagonal(traffic, 0, inplace=False)
        sent, received = self._ends(traffic)

        def latest(values: jax.Array) -> jax.Array:
            """Return, for each device, the maximum of `values` `[N, …]` over the devices that send to it."""
            if self.links is None and len(traffic) < len(times):
                return _maximize_over_others(jnp.where(traffic.T > 0, values, -jnp.inf))
            if self.links is None:
                return jax.lax.map(lambda column: jnp.where(traffic > 0, column, -jnp.inf).max(1), values.T).T
            receivers, senders = self.links
            incoming = jnp.where(traffic[:, None] > 0, values[senders], -jnp.inf)
            return jax.ops.segment_max(incoming, receivers, len(times), indices_are_sorted=True)

        done = times + sent * self.send
        half = self.latency / 2
        last, first = jnp.split(latest(jnp.concatenate([done + half, -times - half], 1)), 2, 1)
        arrived = jnp.maximum(last, received * self.receive - first) + half
        if start is not None:
            return jnp.where(received > 0, jnp.maximum(start, arrived), start)
        return jnp.where(received > 0, jnp.maximum(done, arrived), done)

    def download(self, size: int) -> tuple[np.ndarray, np.ndarray]:
        """Return the seconds and the joules per device `[P]` with which all devices receive `size` bytes in all."""
        host = jax.tree.map(to_host, self)
        seconds = host.receive.astype(float) * size / len(host.receive)
        return (seconds + (size > 0) * host.latency / 2).max(0), (host.radio_watts * seconds).mean(0)

    def timed(
        self, evaluation: Any, last: Any, totals: Any, count_reference: Callable[[Any], int] = lambda _: 0
    ) -> Any:
        """Return `evaluation` with the simulated time (`seconds`) and energy (`joules`) filled in.

        Args:
          evaluation: the evaluation without simulated time and energy.
          last: previous evaluation; `None` in round 0.
          totals: `Totals` of the rounds since the previous evaluation.
          count_reference: evaluation → the bytes of the reference set that all devices together have by then.
        """
        downloads = np.array(self.download(count_reference(evaluation)))
        if last is None:
            times, energies = (dict(zip(self.names, values.tolist(), strict=True)) for values in downloads)
            return evaluation._replace(seconds=times, joules=energies)
        host = jax.tree.map(np.asarray, self)
        sent, received = (
            np.subtract(getattr(evaluation.bytes, direction), getattr(last.bytes, direction)).astype(float)[:, None]
            for direction in ("sent", "received")
        )
        info, trained = jax.tree.map(np.asarray, (totals.info, totals.trained))
        seconds = {"steps": info.steps[:, None] * host.step, "phase": trained[:, None] * host.phase}
        if host.digest is not None:
            digests = _count_digests(info.messages, trained[:, None], evaluation.round - last.round)
            seconds["digest"] = sum(digests) * host.digest
        itemized = {stage for stage, parts in zip(self.order, self.parts, strict=False) if parts}
        computing = sum(x for stage, x in seconds.items() if stage not in itemized)
        computing += sum(jax.tree.leaves(jax.tree.map(lambda units, x: units[:, None] * x, info.operations, host.work)))
        joules = host.compute_watts * computing + host.radio_watts * (sent * host.send + received * host.receive)
        downloads -= self.download(count_reference(last))
        added = {"seconds": np.asarray(totals.times).max(0) + downloads[0], "joules": joules.mean(0) + downloads[1]}
        return evaluation._replace(
            **{
                name: {profile: getattr(last, name)[profile] + float(values[p]) for p, profile in enumerate(self.names)}
                for name, values in added.items()
            }
        )


def _add_messages(parts: Sequence[Any]) -> Traffic:
    """Add up the `Traffic` of several operations."""
    total = Traffic({}, {}, {})
    for part in parts:
        for sums, kinds in zip(total, part, strict=True):
            sums.update({kind: sums.get(kind, 0) + counts for kind, counts in kinds.items()})
    return total


def _maximize_over_others(values: jax.Array) -> jax.Array:
    """Return for each row of `values` `[N, P]` the maxima of the other rows."""
    is_largest = jnp.arange(len(values))[:, None] == values.argmax(0)
    second = jnp.where(is_largest, -jnp.inf, values).max(0)
    return jnp.where(is_largest, second, values.max(0))


def _count_digests(messages: Traffic, trained: Any, rounds: int) -> tuple[Any, Any]:
    """Count how often each device digests messages of the current round, and of earlier rounds.

    `trained` `[N, 1]` says in how many of the `rounds` each device has taken steps.
    """
    earlier = sum(counts[:, None] for kind, counts in messages.down.items() if kind.startswith(MISSED))
    return rounds if any(kind.startswith(RELAYED) for kind in messages.peer) else trained, earlier


def add_activity(
    evaluation: Any, activity: Activity, timing: Timing | None, count_reference: Callable[[Any], int]
) -> Any:
    """Return `evaluation` with the staleness, the updates, the time and the energy that `activity` has recorded."""
    record = jax.tree.map(to_host, activity)
    seconds, staleness = record.sums.astype(float).sum(0).tolist()
    figures = {
        "staleness_mean": staleness / max(int(record.jobs), 1),
        "staleness_max": int(record.largest_staleness),
        "updates": record.updates.tolist(),
    }
    evaluation = evaluation._replace(activity=figures)
    if timing is None:
        return evaluation
    host = jax.tree.map(lambda table: to_host(table).ravel().astype(float), timing)
    (name,) = timing.names
    radio = (
        np.array(evaluation.bytes.sent, float) * host.send + np.array(evaluation.bytes.received, float) * host.receive
    )
    joules = float((host.compute_watts * record.computing + host.radio_watts * radio).mean())
    first_seconds, first_joules = (values.item() for values in timing.download(count_reference(evaluation)))
    costs = {"seconds": {name: first_seconds + seconds}, "joules": {name: first_joules + joules}}
    return evaluation._replace(**costs)
