"""The operations with which a protocol trains its models."""

import dataclasses
import weakref
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp

from ddjax.algorithms.stages import Work
from ddjax.calls import read_signature
from ddjax.errors import InputError
from ddjax.extensions.protocols.sending import MessageOperations
from ddjax.extensions.protocols.setup import Setup
from ddjax.learning import LossTerm, Phase, Population, RoundKeys
from ddjax.learning.features import feature_width
from ddjax.learning.population import Correct
from ddjax.learning.reference_phase import Compare, distill_on_reference, draw_reference
from ddjax.learning.sealing import LOSSES, Sealed
from ddjax.learning.teaching import prepare_distillation
from ddjax.mixing.server import split_receiver
from ddjax.stacked import fill_outside, replicate_tree, tree_shapes
from ddjax.types import Device, Learner, Problem, PyTree

Devices = tuple[Device, ...]
_LARGEST_NEGATIVE_MASS = 0.5  # of a target, on average; compression and tracking leave smaller ones


@dataclasses.dataclass(frozen=True)
class _CountedPopulation(Population):
    """A population whose local training the operations `net` count."""

    net: Any = dataclasses.field(default=None, kw_only=True, repr=False)

    def train(self, *arguments: Any, **options: Any) -> Any:
        return self._call(Population.train, self.net._run_training, arguments, options)

    def train_group(self, *arguments: Any, **options: Any) -> Any:
        return self._call(Population.train_group, self.net._run_group_training, arguments, options)

    def _call(self, method: Callable, run: Callable, arguments: tuple, options: dict[str, Any]) -> Any:
        named = read_signature(method).bind(self, *arguments, **options).arguments
        population = Population(**_list_fields(named.pop("self")))  # which may have other steps than the run's
        devices, phase = run(population, **named)
        if self.groups[0].learner.protected:
            phase = phase._replace(loss=Sealed(phase.loss, LOSSES))
        return devices, phase


def _list_fields(population: Population) -> dict[str, Any]:
    return {field.name: getattr(population, field.name) for field in dataclasses.fields(Population)}


class ProtocolOperations(MessageOperations):
    """The argument `net` of a `ddjax.protocol`, for `N` devices, `b` reference examples per round, and `K` outputs.

    A message is an array or a pytree of arrays. The parameters of a model in it are compressed together, and any other
    array of floats on its own. Integers, Booleans and single numbers arrive exactly. A protocol is refused if a device
    or the server uses what it has not received, as in `x.mean(0)`. Under an unbiased compressor, the server
    sends arrays other than models with at least eight bits, unless it uses error feedback, because no average reduces
    their error. The operations that send share these arguments:

    - `*arrays`: further parts of the message; the result is then a tuple.
    - `mask`: Booleans `[N]`, the devices that send to the server or the neighbours, or that receive from the server, or
      one Boolean for all. In `gather` and `answer`, Booleans `[N, M]` or `[N, M, 1]` mark rows of arrays `[N, M, …]`,
      and add a bit per row to a message. In `gather`, a mask `[1, M]` is known to all, and costs nothing.
      Answers to neighbours have the further axis `d` of `neighbors`, so their masks are `[N, d]` or `[N, d, M]`.
    - `group`: an index into `devices`. The arrays then have rows only for the devices of that architecture.
    - `name`: what a run and its `links.csv` call the message.
    - `error_feedback`: whether the sender adds the compression error to its next message, which suits updates.

    Attributes:
      devices: the present `params` and `optimizer` state, stacked for each architecture; you may assign to it.
      participants: Booleans `[N]`, the devices that the server reaches in this round.
      population: the learners of the devices; the steps of its `train` and `train_group` count as in `net.train`.
    """

    def __init__(self, setup: Setup, keys: RoundKeys, state: Any, problem: Problem):
        super().__init__(setup, keys, state, problem)
        # A reference cycle would keep the data in memory after the run.
        self.population: Population = _CountedPopulation(**_list_fields(setup.population), net=weakref.proxy(self))
        self._second: Devices = getattr(state, "second_model", ())
        self._term_loss = self._distillation_loss = jnp.zeros(setup.population.size)
        self._has_negative_targets: Any = False

    @property
    def reference(self) -> Any:
        """The round's reference examples `[b, …]`; `None` without a reference set."""
        self._has_read_reference = True
        return self._draw(self._problem.reference)

    @property
    def reference_labels(self) -> Any:
        """The targets of the round's reference examples, if the protocol asks for them; otherwise `None`."""
        return self._draw(self._problem.reference_labels)

    @property
    def server_params(self) -> PyTree:
        """The parameters of the server's model, without a device axis; you may assign to them."""
        _, (model,) = self._select_models(server=True)
        return jax.tree.map(lambda leaf: leaf[0], model.params)

    @server_params.setter
    def server_params(self, params: PyTree) -> None:
        _, (model,) = self._select_models(server=True)
        params = cast_like("net.server_params", params, self.server_params)
        self._update(params=(model._replace(params=replicate_tree(params, 1)),))

    @property
    def second_params(self) -> PyTree:
        """The stacked parameters `[N, …]` of the devices' second models; you may assign to them."""
        _, (model,) = self._select_models(second=True)
        return model.params

    @second_params.setter
    def second_params(self, params: PyTree) -> None:
        _, (model,) = self._select_models(second=True)
        self._second = (model._replace(params=cast_like("net.second_params", params, model.params)),)

    @property
    def second_learner(self) -> Learner:
        """The functions of ONE second model, such as `outputs(params, x)` for a loss term."""
        population, _ = self._select_models(second=True)
        return population.groups[0].learner

    def predict(
        self,
        logits: bool = False,
        *,
        features: bool = False,
        x: Any = None,
        devices: Any = None,
        group: int | None = None,
        server: bool = False,
        second: bool = False,
    ) -> jax.Array:
        """Compute the soft decisions `[N, b, K]` on the round's examples, in evaluation mode.

        Args:
          logits: whether to return the models' outputs instead.
          features: whether to return the inputs `[N, b, D]` of the models' last layers instead.
          x: other inputs `[b, …]`.
          devices: other models in the format of the attribute `devices`, such as those that the server has received.
          group: an index into `devices`, whose models alone predict.
          server: whether the server's model predicts; the result is then `[b, K]`.
          second: whether the devices' second models predict.
        """
        if logits and features:
            raise InputError("net.predict returns either logits or features; call it twice")
        population, models = self._select_models(server, second)
        models = tuple(devices or models)
        x = self._read_inputs(x, server, is_at_server=server or devices is not None)
        if not server and (devices is None or self._setup.has_graph or not self._setup.is_reference_at_server):
            self._note_work(Work("phase", population, len(x), group=group))
        if group is not None:
            self._find_rows(group)
            population = dataclasses.replace(population, groups=[population.groups[group]])
            models = (models[group],)
        outputs = self._predict(population, models, x, logits, self._measure_features(population) if features else 0)
        return outputs[0] if server else outputs

    def train(
        self,
        *,
        term: LossTerm | None = None,
        arrays: PyTree = None,
        correct: Correct | None = None,
        corrections: tuple[PyTree, ...] | None = None,
        second: bool = False,
    ) -> PyTree:
        """Take the local steps; return what the loss `term` has collected. `Population.train` has the arguments.

        With `second`, the devices' second models take the steps. Under differential privacy, `correct` gets the noisy
        gradient, and a `term` is refused.
        """
        population, models = self._select_models(second=second)
        if corrections is not None and (not isinstance(corrections, tuple | list) or len(corrections) != len(models)):
            raise InputError("corrections must be a list with a stacked pytree for each group in net.devices")
        return self._train(population, term=term, arrays=arrays, correct=correct, corrections=corrections)

    def distill(
        self,
        targets: jax.Array,
        loss: Compare | None = None,
        epochs: int = 1,
        mask: Any = None,
        *,
        x: Any = None,
        server: bool = False,
        second: bool = False,
    ) -> None:
        """Train on the round's examples alone, as `ConsensusOperations.distill` does; `predict` has the keywords.

        The `mask` may also be one Boolean, or have the shape `[N]` to select devices.
        """
        population, _ = self._select_models(server, second)
        x = self._read_inputs(x, server, is_at_server=server)
        shape = population.size, len(x), self._count_outputs()
        if jnp.shape(targets) != (expected := shape[1:] if server else shape):
            raise InputError(f"net.distill needs targets {[*expected]}, got {[*jnp.shape(targets)]}")
        targets = jnp.reshape(targets, shape).astype(float)
        weights = active = None
        if mask is not None:
            weights = _read_mask(mask, *shape[:2])
            targets = fill_outside(weights != 0, targets, 1 / shape[-1])
            active = weights.any(1)
        if self._reached is not None and not self._setup.has_graph:
            reached = self._reached.any(keepdims=True) if server else self._reached
            active = reached if active is None else active & reached
        if not loss:
            self._check_probabilities(population, targets)
        if not server:
            shares = 1.0 if weights is None else (weights != 0).mean(1)
            self._note_work(
                Work("digest", population, epochs * len(x)), fill_outside(active, shares * jnp.ones(shape[0]), 0)
            )
        self._distill(population, x, *prepare_distillation(population, targets, loss, weights), epochs, active)

    def _draw(self, examples: Any) -> Any:
        count = self._setup.reference_batch_size
        if not count or examples is None:
            return None
        return draw_reference(self._keys.reference, self._problem._replace(reference=examples), count)

    def _select_models(self, server: bool = False, second: bool = False) -> tuple[Population, Devices]:
        if server and second:
            raise InputError("only devices have second models; give either server=True or second=True")
        if not (server or second):
            return self._setup.population, self.devices
        if server and self._setup.server:
            return self._setup.server, self._ledger.params
        if second and self._setup.second:
            return self._setup.second, self._second
        holder, setting = (
            ("the server has no", "server_model") if server else ("devices have no second", "second_model")
        )
        raise InputError(f'{holder} model; name one, as in @ddjax.protocol({setting}="mlp")')

    def _get_models(self, population: Population) -> Devices:
        return self._select_models(population is self._setup.server, population is self._setup.second)[1]

    def _set_models(self, population: Population, models: Devices) -> None:
        if population is self._setup.server:
            self._update(params=models)
        elif population is self._setup.second:
            self._second = models
        else:
            self.devices = models

    def _count_outputs(self) -> int:
        return self._setup.population.outputs_count(self._problem)

    def _note_work(self, work: Work, amounts: Any = 1.0) -> None:
        """Note what the devices compute; `amounts` `[N]` are their steps, or their shares of the examples."""
        self._operations.append((work, jnp.broadcast_to(amounts, self.participants.shape)))

    def _read_inputs(self, x: Any, server: bool, is_at_server: bool) -> jax.Array:
        if x is None and server and self._setup.is_server_on_features:
            raise InputError("the server's model takes features; give those that the server has received as `x`")
        if x is None and (
            not self._setup.reference_batch_size or (self._setup.is_reference_at_server and not is_at_server)
        ):
            raise InputError('these models have no reference set; declare reference="devices" in the decorator')
        return self.reference if x is None else x

    def _measure_features(self, population: Population) -> int:
        widths = {feature_width(group.learner, self._problem, "net.predict") for group in population.groups}
        if len(widths) > 1:
            raise InputError(f"the features have the widths {sorted(widths)}; call net.predict with each `group`")
        return widths.pop()

    def _predict(self, population: Population, models: Devices, x: Any, logits: bool, width: int) -> jax.Array:
        """Compute the features if they have a `width`, and otherwise the logits or the soft decisions."""
        if not width:
            return (population.outputs if logits else population.predict)(models, x)

        def extract(features: Callable) -> Callable:
            return lambda x, carry, params: (carry, features(params, x))

        pairs = zip(population.groups, models, strict=True)
        return jnp.concatenate(
            [group.map(extract(group.learner.features), x, (), stacked.params)[1] for group, stacked in pairs]
        )

    def _check_probabilities(self, population: Population, targets: jax.Array) -> None:
        """Note targets that the default loss would clip beyond recognition, unless attackers have forged them."""
        task = population.groups[0].learner.task
        attack, _ = split_receiver(self._setup.population.heard)
        if self._setup.needs_checks and task.has_logits and not getattr(attack, "attack", None):
            negative_mass = jnp.maximum(-targets, 0).mean() * (task.width or targets.shape[-1])
            self._has_negative_targets |= negative_mass > _LARGEST_NEGATIVE_MASS

    def _train(self, population: Population, **options: Any) -> PyTree:
        devices = self._get_models(population)
        options |= {"key": self._choose_key("train"), "round": self._round, "problem": self._problem}
        devices, phase = self._run_training(population, devices=devices, **options)
        self._set_models(population, devices)
        return phase.collected

    def _run_training(self, population: Population, **arguments: Any) -> tuple[Devices, Phase]:
        devices, phase = population.train(**arguments)
        self._count_training(population, phase.steps, phase.loss, phase.distillation_loss)
        return devices, phase

    def _run_group_training(self, population: Population, **arguments: Any) -> tuple[Device, Phase]:
        devices, phase = population.train_group(**arguments)

        def add_by_device(values: jax.Array) -> jax.Array:
            return jnp.zeros(len(self.participants), values.dtype).at[arguments["ids"]].add(values)

        self._count_training(population, *map(add_by_device, (phase.steps, phase.loss, phase.distillation_loss)))
        return devices, phase

    def _count_training(self, population: Population, steps: jax.Array, loss: jax.Array, term: jax.Array) -> None:
        self._count_steps(steps, loss)
        self._note_work(Work("steps", population), steps)
        self._term_loss += term

    def _count_steps(self, steps: jax.Array, loss: jax.Array) -> None:
        self._update(gradients=self._ledger.gradients + steps, loss=self._ledger.loss + loss)

    def _distill(self, population: Population, x: Any, targets: Any, loss: Compare, epochs: int, active: Any) -> None:
        arguments = self._choose_key("mix"), self._round, self._get_models(population), self._problem
        models, mean_loss = distill_on_reference(population, *arguments, x, targets, loss, epochs, active)
        self._set_models(population, models)
        if population is not self._setup.server:
            self._distillation_loss += mean_loss


def cast_like(name: str, new: Any, old: Any) -> Any:
    """Return the new value of a variable with its earlier dtypes; raise `InputError` if that would lose anything."""
    new = jax.tree.map(jnp.asarray, new)

    def fits(new: jax.Array, old: jax.Array) -> bool:
        return new.shape == old.shape and (new.dtype == old.dtype or jnp.issubdtype(old.dtype, jnp.floating))

    structure: Any = jax.tree.structure(old)
    if structure != jax.tree.structure(new) or not jax.tree.all(jax.tree.map(fits, new, old)):
        before, after = (jax.tree.map(lambda x: f"{x.dtype}{[*x.shape]}", tree_shapes(tree)) for tree in (old, new))
        raise InputError(f"{name} must stay {before!s:.100}, but got {after!s:.100}")
    return jax.tree.map(lambda new, old: new.astype(old.dtype), new, old)


def _read_mask(mask: Any, devices: int, examples: int) -> jax.Array:
    """Return the weights `[N, b]` that the mask of `net.distill` gives the examples."""
    mask = jnp.asarray(mask)
    if mask.shape == (devices,):
        mask = mask[:, None, None]
    try:
        return jnp.broadcast_to(mask, (devices, examples, 1))[..., 0].astype(float)
    except ValueError:
        raise InputError(
            f"net.distill needs a mask [{devices}] of devices, [{examples}, 1] of examples, or [{devices}, {examples}, "
            f"1] of both, got {[*mask.shape]}"
        ) from None
