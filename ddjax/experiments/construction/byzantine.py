"""Byzantine devices of an experiment (`--byzantine`): which devices they are, and which attack they use."""

from collections.abc import Callable
from typing import Any, NamedTuple, cast

import jax
import jax.numpy as jnp
import numpy as np

from ddjax.backend.offsets import list_positions, list_rows
from ddjax.errors import InputError
from ddjax.learning import CLASSIFICATION, draw_without_replacement, infer_task
from ddjax.mixing.byzantine import ATTACKS, Attack, adapt_to_soft_decisions, with_byzantine
from ddjax.mixing.server import make_server_receiver
from ddjax.settings.record import Record
from ddjax.types import Mixer, Problem


class ThreatModel(NamedTuple):
    """The honest devices, and the attack of the Byzantine ones.

    Attributes:
      honest: `[N]` bool, the honest devices; `None` if all devices are honest.
      kind: specification of the attack, as in `--byzantine`.
    """

    honest: jax.Array | None = None
    kind: str = ""

    def through(self, mixer: Mixer, decisions: bool = False) -> Mixer:
        """Wrap a mixer so that the Byzantine devices send the attack's messages instead of their own.

        `decisions` says whether the messages are probability vectors. Data poisoning leaves the mixer unchanged.
        """
        return mixer if self._sends_honestly else with_byzantine(mixer, self._lie(decisions), self._byzantine)

    def heard(self, decisions: bool, rule: Callable | None) -> Callable[..., Any]:
        """Return the function that determines what a server receives from the devices under this attack.

        `rule` is the server's aggregation rule, and `decisions` says whether the messages are probability vectors. The
        result is used as `Population.heard`; see `mixing.server.make_server_receiver`.
        """
        if self._sends_honestly:
            return make_server_receiver(None, None, rule)
        return make_server_receiver(self._lie(decisions), self._byzantine, rule)

    def poison(self, problem: Problem, classes: int) -> Problem:
        """If the attack poisons data, return the problem with the examples of the Byzantine devices changed.

        A backdoor also adds `Problem.triggered_test`: the test examples that are not in the first class, with the
        backdoor trigger applied.

        Raises:
          InputError: the attack changes labels, but the task is regression, or the devices share examples.
        """
        entry = None if self.honest is None else ATTACKS.parse(self.kind).entry
        if not entry or not (entry.relabel or entry.trigger):
            return problem
        if infer_task(problem.y) is not CLASSIFICATION:
            reason = "the task is regression" if problem.y.dtype.kind == "f" else "the task is no plain classification"
            raise InputError(f"--byzantine={self.kind} changes class labels, but {reason}")
        labels = np.array(problem.y)
        private_rows = list_rows(problem.private_indices, problem.private_counts)
        holders, positions = list_positions(np.asarray(problem.private_counts))
        is_byzantine = np.asarray(self._byzantine)[holders]
        if np.bincount(private_rows)[private_rows[is_byzantine]].max(initial=0) > 1:
            raise InputError(
                f"--byzantine={self.kind} would also poison the honest devices that share an example; use a partition "
                "without overlap, or an attack on messages"
            )
        if entry.relabel:
            rows = private_rows[is_byzantine]
            labels[rows] = entry.relabel(labels[rows], classes)
        if entry.trigger:
            x = np.array(problem.x)
            rows = private_rows[is_byzantine & (positions % 2 == 0)]
            tests = np.asarray(problem.x_test)[np.asarray(problem.y_test) != 0]
            if not len(tests):
                raise InputError("a backdoor needs test examples of other classes than the first")
            x[rows], tests = np.split(entry.trigger(np.concatenate([x[rows], tests])), [len(rows)])
            labels[rows] = 0
            triggered = cast(tuple[jax.Array, ...], (tests, np.zeros(len(tests), labels.dtype)))
            problem = problem._replace(x=cast(jax.Array, x), triggered_test=triggered)
        return problem._replace(y=jnp.asarray(labels))

    @property
    def _byzantine(self) -> jax.Array:
        return jnp.logical_not(jnp.asarray(self.honest))

    @property
    def _sends_honestly(self) -> bool:
        return self.honest is None or bool((choice := ATTACKS.parse(self.kind)).entry.relabel) or choice.build() is None

    def _lie(self, decisions: bool) -> Attack:
        choice = ATTACKS.parse(self.kind)
        return adapt_to_soft_decisions(choice.build(), choice.entry.certain) if decisions else choice.build()


ALL_HONEST = ThreatModel()


def count_byzantine_devices(settings: Record) -> int:
    """Convert the Byzantine fraction to a number of devices.

    Raises:
      InputError: a positive fraction rounds to zero devices.
    """
    fraction = ATTACKS.parse(settings.byzantine).arguments[0] if settings.byzantine else 0
    count = round(fraction * settings.devices)
    if fraction and not count:
        raise InputError(
            f"a Byzantine fraction of {fraction:g} of {settings.devices} devices rounds to no device; increase it"
        )
    return count


def draw_byzantine_devices(settings: Record, seed: Any) -> ThreatModel:
    """Choose the Byzantine devices at random.

    For a given seed, the devices chosen at a smaller Byzantine fraction are also chosen at every larger fraction.
    """
    if not (count := count_byzantine_devices(settings)):
        return ALL_HONEST
    drawn = draw_without_replacement(jax.random.key(seed), settings.devices, count)
    return ThreatModel(jnp.ones(settings.devices, bool).at[drawn].set(False), settings.byzantine)
