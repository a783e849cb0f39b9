"""The population of all devices, whose states are stacked along a leading axis, and their local training."""

import contextlib
import dataclasses
import functools
import itertools
import math
import operator
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax.ad_checkpoint import checkpoint_name

from ddjax.backend.eager import abstract_key, call_on_values_first
from ddjax.backend.mistakes import locate_function
from ddjax.backend.offsets import Offsets
from ddjax.backend.placement import gather_device_examples
from ddjax.backend.plan import current_plan
from ddjax.backend.sharding import replicate_stacked, shard_count
from ddjax.calls import read_signature
from ddjax.errors import InputError, check_number
from ddjax.learning.dp_sgd import list_noise_streams, make_poisson_sampler
from ddjax.learning.draws import make_minibatch_sampler, take_steps
from ddjax.learning.group import Group
from ddjax.learning.optimizers import find_states, set_schedule_count
from ddjax.learning.prediction import GroupModels, predict_groups
from ddjax.learning.sealing import PrivateCall, unseal_problem
from ddjax.learning.tasks import check_targets, infer_task
from ddjax.networks.faults import check_no_training_rates
from ddjax.stacked import fill_missing
from ddjax.types import Activations, Device, Learner, Problem, PyTree

# `(key, gradient, params, correction) → gradient` of ONE device.
Correct = Callable[[jax.Array, PyTree, PyTree, PyTree], PyTree]
# Marks in the traced program, from which a study counts the gradients of a custom step.
FIRST_GRADIENT, FURTHER_GRADIENT = "first gradient", "further gradient"


class LossTerm(NamedTuple):
    """Additional term in ONE device's loss on its private examples.

    The functions `loss` and `collect` must not close over a traced array.

    Attributes:
      loss: `(Activations, arrays) → [B]`, the term for each example of a minibatch. `arrays` is this device's slice of
        the `arrays` that were passed to `Population.train`.
      collect: optional function `(Activations, weights [B]) → pytree` that computes statistics of a minibatch. They are
        summed over the steps of a round, and returned in `Phase.collected`. A weight is 0 for padding, and otherwise 1.

    Examples:
      >>> penalty = LossTerm(lambda seen, weight: weight * (seen.features**2).mean(1))
      >>> population = ddjax.Population([ddjax.Group(learner, 8)], batch_size=16)
      >>> devices, weights = population.init(jax.random.key(0)), jax.numpy.full(8, 0.1)
      >>> devices, phase = population.train(jax.random.key(1), 0, devices, problem, term=penalty, arrays=weights)
      >>> phase.distillation_loss.shape  # the term
      (8,)
    """

    loss: Callable[[Activations, PyTree], jax.Array]
    collect: Callable[[Activations, jax.Array], PyTree] | None = None


class Phase(NamedTuple):
    """Metrics of the local training in one round; all are zero for devices that did not participate.

    Attributes:
      loss: `[N]` loss on the private minibatch, measured before each step and summed over the steps.
      distillation_loss: `[N]` divergence from the distillation targets or, without targets, the value of the
        `LossTerm`; also summed over the steps.
      steps: `[N]` int32, number of optimizer steps taken.
      soft_decisions: `[N, b, K]` soft decisions on the reference minibatch in the last step; `None` if no distillation
        targets were given.
      gradients: each device's mean gradient over the steps, as one stacked pytree per group of devices. These are the
        gradients before the function `correct` of `Population.train` is applied; `None` if no such function was given.
      collected: each device's results of `LossTerm.collect`, summed over the steps; `None` if nothing is collected.
      carried: final value of the argument `carried` of `Population.train_group`, after the last step; `None` if that
        argument was not given.
    """

    loss: jax.Array
    distillation_loss: jax.Array
    steps: jax.Array
    soft_decisions: jax.Array | None
    gradients: PyTree = None
    collected: PyTree = None
    carried: PyTree = None


class LocalStep(NamedTuple):
    """Gradients and optimizer of ONE device, as passed to a custom `step` function that replaces the optimizer step.

    For a running statistic, as in BatchNorm, a gradient holds the statistic's change instead of a derivative; see
    `Learner.trained`.

    Attributes:
      gradient: gradient on this step's minibatch, at the device's parameters.
      gradient_at: `(params) →` the gradient on the same minibatch at other parameters.
      update: `(Device, gradient) → Device`, a step of the optimizer, with the learning rate of this step.
    """

    gradient: PyTree
    gradient_at: Callable[[PyTree], PyTree]
    update: Callable[[Device, PyTree], Device]


class _SharedInputs(NamedTuple):
    """Inputs of the local training that are the same for all devices."""

    key: jax.Array
    round: Any  # `None` if the round differs between devices
    x: Any
    y: Any
    reference: jax.Array | None
    noise_key: jax.Array | None  # of DP-SGD; neither a learner nor a user's function gets it


class _DeviceInputs(NamedTuple):
    """Inputs of one device's local training in one round; inputs that are not needed are `None`."""

    number: jax.Array  # index of the device in the population
    indices: Any  # rows of the private examples, of which the first `size` are in use; `None` for all rows
    size: jax.Array
    targets: jax.Array | None
    correction: PyTree
    mask: jax.Array | None
    round: jax.Array | None  # set only if the round differs between devices
    protection: PyTree
    active: jax.Array | None
    arrays: PyTree
    carried: PyTree
    options: dict[str, Any]
    minibatches: PyTree = None  # of all steps, drawn in advance
    largest: jax.Array | None = None  # examples of the largest device; set only with `Population._epoch_width`
    labels: jax.Array | None = None  # of all private examples, if `indices` does not lead to them
    noise_stream: PyTree = None  # of DP-SGD


class _StepCarry(NamedTuple):
    """What one device passes from a local step to the next."""

    device: Device
    gradient_sum: PyTree  # of the uncorrected gradients; `None` without a function `correct`
    soft_decisions: jax.Array | None  # from the forward pass of the last step, which saves a second pass
    carried: PyTree


@dataclasses.dataclass(frozen=True)
class Population:
    """All devices (clients, or nodes), grouped by architecture; each group is stacked along a leading device axis.

    Devices are numbered consecutively, group by group. If all devices have the same architecture, there is one group.

    Attributes:
      groups: the groups of devices; there must be at least one.
      batch_size: private examples per step; 0 for all examples of the device.
      local_steps: optimizer steps per round, on minibatches drawn uniformly with replacement.
      local_epochs: number of epochs per round over the device's own examples. If not 0, it replaces `local_steps`. Each
        epoch shuffles the examples anew and divides them into minibatches, of which the last may be smaller. Devices
        with more examples therefore take more steps.
      heard: function that applies Byzantine attacks and robust aggregation to the messages that a server receives (see
        `mixing.server.make_server_receiver`). By default, the messages stay unchanged.
      server_options: the participation, compression, server optimizer and clipping of a run, which `build_fedavg`
        applies. A run sets them for an algorithm that is registered with `FEDERATED`; treat the value as opaque.
      uniform_start: whether the estimates of the paper's distillation start uniform over the classes, as in a
        convergence study, instead of at each device's own first soft decision.
      shares_examples: whether every device trains on all of `problem.x`, and not on its `private_indices`.
      sequential: whether devices train one at a time, whatever `Group.chunk` is. On a CPU, a device with few steps
        then does not wait for the others. Predictions stay vectorized.

    Examples:
      >>> population = ddjax.Population([ddjax.Group(learner, 8)], batch_size=16, local_epochs=2)
      >>> population.steps_per_round(examples=40)  # 16, 16 and 8 examples, twice
      6
      >>> (devices,) = population.init(jax.random.key(0))
      >>> {len(leaf) for leaf in jax.tree.leaves(devices.params)}  # stacked
      {8}
    """

    groups: Sequence[Group]
    batch_size: int
    local_steps: int = 1
    local_epochs: int = 0
    heard: Callable[..., PyTree] = lambda key, round, x, reached, senders=None: x
    server_options: Any = dataclasses.field(default=None, kw_only=True, repr=False)
    uniform_start: bool = dataclasses.field(default=False, kw_only=True, repr=False)
    shares_examples: bool = dataclasses.field(default=False, kw_only=True, repr=False)
    sequential: bool = dataclasses.field(default=False, kw_only=True)
    _minibatch_bytes: int = dataclasses.field(default=0, kw_only=True, repr=False)  # if set, they limit a CPU's chunks
    # If set, epochs are compiled for devices with up to this many examples, whatever the problem's largest device has.
    _epoch_width: int = dataclasses.field(default=0, kw_only=True, repr=False)
    # Groups, and the shapes that tracing has found for them in any population that differs only in hyperparameters.
    _shared_shapes: tuple[Any, Any] = dataclasses.field(default=(None, None), kw_only=True, repr=False, compare=False)

    def __post_init__(self) -> None:
        check_number("batch_size", self.batch_size)
        check_number("local_steps", self.local_steps, positive=True)
        check_number("local_epochs", self.local_epochs)

    @functools.cached_property
    def _traced(self) -> dict[Any, Any]:
        groups, shapes = self._shared_shapes
        return shapes if groups is self.groups else {}  # a copy may have other groups

    @property
    def size(self) -> int:
        """Number of devices `N`."""
        return sum(group.size for group in self.groups)

    def steps_per_round(self, examples: Any) -> Any:
        """Return the number of optimizer steps per round of a device that holds `examples` private examples.

        `examples` is an `int` or a scalar array.
        """
        if not self.local_epochs:
            return self.local_steps
        batch_size = self.batch_size or examples
        steps_per_epoch = -(-examples // batch_size)  # rounds up; `math.ceil` takes no traced array
        return self.local_epochs * steps_per_epoch

    def examples_per_round(self, problem: Problem) -> jax.Array:
        """Count the examples that each device uses in a round, `[N]` int32; an example used twice counts twice."""
        counts = problem.private_counts.astype(jnp.int32)
        if self.local_epochs:
            return self.local_epochs * counts
        return self.local_steps * (jnp.full_like(counts, self.batch_size) if self.batch_size else counts)

    def members(self) -> list[tuple[Group, slice]]:
        """List each group of devices with the same architecture, together with the slice of its device indices."""
        stops = itertools.accumulate(group.size for group in self.groups)
        return [(group, slice(stop - group.size, stop)) for group, stop in zip(self.groups, stops, strict=True)]

    def init(self, key: jax.Array, common: bool = False) -> tuple[Device, ...]:
        """Initialize all devices; return one `Device` for each group in `self.groups`, with a leading device axis.

        If `common` is true, all devices of a group get the same parameters, drawn with `key`. Otherwise, device `n`
        draws its parameters with `fold_in(key, n)`.
        """

        def start(learner: Learner, key: jax.Array, carry: tuple, device: jax.Array):
            if learner.starts:
                return carry, learner.restart(jax.tree.map(operator.itemgetter(device), learner.starts()))
            return carry, learner.init(jax.random.fold_in(key, device))

        def start_group(group: Group, members: slice) -> Device:
            if common and not group.learner.starts:
                return jax.tree.map(lambda leaf: jax.lax.broadcast(leaf, (group.size,)), group.learner.init(key))
            return group.map(partial(start, group.learner), key, (), jnp.arange(self.size)[members])[1]

        return tuple(start_group(group, members) for group, members in self.members())

    def train(
        self,
        key: jax.Array,
        round: jax.Array,
        devices: tuple[Device, ...],
        problem: Problem,
        reference: jax.Array | None = None,
        targets: jax.Array | None = None,
        active: jax.Array | None = None,
        correct: Correct | None = None,
        corrections: tuple[PyTree, ...] | None = None,
        mask: jax.Array | None = None,
        term: LossTerm | None = None,
        arrays: PyTree = None,
        options: Sequence[dict[str, Any]] | None = None,
    ) -> tuple[tuple[Device, ...], Phase]:
        """Run one round of local training on all devices; return the updated devices and the training metrics.

        Args:
          key: random key. Device `n` uses only `fold_in(key, n)`, so its draws do not depend on the other devices.
            In a run, the noise and the samples of DP-SGD do not depend on this key.
          round: number of completed rounds, which determines the learning rate. It is a scalar, or `[N]` if it differs
            between devices.
          devices: parameters and optimizer states, as one stacked `Device` for each group in `self.groups`.
          problem: problem with the private data.
          reference: `[b, …]` minibatch of the reference set.
          targets: `[N, b, K]` distillation targets on the reference minibatch; `None` to learn only from the private
            data.
          active: `[N]` bool, the devices that take steps; by default `problem.network.training`, or else all devices.
          correct: `(key, gradient, params, correction) → gradient`, applied before each optimizer step. It must not
            close over a traced array.
          corrections: per-device values that are passed to `correct`, as one stacked pytree for each group.
          mask: `[N, b]` bool, which examples of the reference minibatch each device has access to; all if `None`.
          term: additional term in the private loss.
          arrays: per-device values that are passed to `term`, as a pytree with leaves `[N, …]`.
          options: for each group, further keywords of `Learner.gradient`, whose arrays have a row per device.
        """
        parts = []
        for number, ((group, members), stacked) in enumerate(zip(self.members(), devices, strict=True)):
            new_devices, phase = self.train_group(
                group,
                key,
                round[members] if jnp.ndim(round) else round,
                stacked,
                problem,
                members,
                reference=reference,
                targets=None if targets is None else targets[members],
                correct=correct,
                corrections=None if corrections is None else corrections[number],
                mask=None if mask is None else mask[members],
                active=None if active is None else active[members],
                term=term,
                arrays=jax.tree.map(operator.itemgetter(members), arrays),
                options=options[number] if options else None,
            )
            parts.append((new_devices, phase))
        trained, phases = zip(*parts, strict=True)
        # The gradients of different architectures cannot be concatenated, so they stay in one pytree per group.
        gradients = None if correct is None else tuple(phase.gradients for phase in phases)
        concatenated = jax.tree.map(
            lambda *parts: jnp.concatenate(parts), *(phase._replace(gradients=None) for phase in phases)
        )
        return trained, concatenated._replace(gradients=gradients)

    @jax.named_scope("training")
    def train_group(
        self,
        group: Group,
        key: jax.Array,
        round: jax.Array,
        stacked: Device,
        problem: Problem,
        ids: jax.Array | slice,
        reference: jax.Array | None = None,
        targets: jax.Array | None = None,
        correct: Correct | None = None,
        corrections: PyTree = None,
        mask: jax.Array | None = None,
        active: jax.Array | None = None,
        term: LossTerm | None = None,
        arrays: PyTree = None,
        step: Callable[[LocalStep, Device, PyTree], tuple[Device, PyTree]] | None = None,
        carried: PyTree = None,
        streams: jax.Array | None = None,
        options: dict[str, Any] | None = None,
    ) -> tuple[Device, Phase]:
        """Run one round of local training on some of the devices in `group`.

        The devices have the indices `ids` `[M]`, and `stacked` holds their states in this order. The other arguments
        are as in `train`, except that per-device arguments have `M` entries instead of `N`.

        If given, the function `step(LocalStep, device, carried) → (device, carried)` replaces the optimizer step of one
        device. The argument `carried` is a pytree with leaves `[M, …]`. Each device passes its own row from one step to
        the next, and `Phase.carried` returns the final values. If `streams` `[M]` is given, the devices derive their
        random keys from these numbers instead of from `ids`.

        With DP-SGD, a device that `ids` lists `k` times uses one Poisson sample for all its rows, and each row gets
        independent noise with `k` times the variance. Together, the rows then cost as much privacy as one.
        """
        call = None
        if group.learner.protected:
            call = PrivateCall(problem, key)
            problem = unseal_problem(problem)
        network = problem.network
        if correct or active is not None:
            check_no_training_rates(network)
        if active is None and network.training is not None:
            active = network.training[ids]
        if self._epoch_width:
            problem = problem._replace(private_indices=problem.private_indices[:, : self._epoch_width])
        trainer = _DeviceTrainer(
            population=self,
            learner=group.learner,
            most_steps=self.steps_per_round(problem.private_indices.shape[1]),
            examples=len(problem.y) if self.shares_examples else 0,
            classes=self.outputs_count(problem) if group.learner.adjusts else 0,
            is_sporadic=network.training_rates is not None and targets is not None,
            correct=correct,
            term=term,
            step=step,
        )
        common_round, rounds = (None, round) if jnp.ndim(round) else (round, None)
        parts = _DeviceInputs(
            number=jnp.arange(self.size)[ids] if streams is None else streams,
            indices=None if self.shares_examples else problem.private_indices[ids],
            size=problem.private_counts[ids],
            targets=targets,
            correction=corrections,
            mask=mask,
            round=rounds,
            protection=jax.tree.map(lambda leaf: leaf[ids], problem.protection),
            active=active,
            arrays=arrays,
            carried=carried,
            options=options or {},
        )
        if self._epoch_width:
            parts = parts._replace(largest=jnp.full_like(parts.size, problem.private_counts.max()))
        if call:
            parts = parts._replace(noise_stream=list_noise_streams(ids, len(problem.private_counts)))
        x, y = problem.x, problem.y
        if _are_examples_at_hand(x, ids, len(problem.private_counts)):
            parts = trainer.draw_minibatches(group, key, parts)
        else:  # a selected device may be computed on another shard than the one that holds its examples
            parts, x, y = trainer.draw_and_gather_examples(group, key, parts, x, y)
        shared = _SharedInputs(key, common_round, x, y, reference, call.noise_key if call else None)
        group = group._replace(chunk=find_training_chunk(self, group))
        trained, phase = group.map(trainer.train, shared, stacked, parts)
        if call:
            rows = ids if isinstance(ids, slice) and ids.step is None else slice(None)
            return call.finish(trained, phase, trainer.most_steps, range(len(problem.private_counts))[rows])
        return trained, phase

    def predict(self, devices: tuple[Device, ...], x: jax.Array) -> jax.Array:
        """Compute the soft decisions of every device on the same inputs, `[B, …] → [N, B, K]`."""
        return predict_groups(self._list_models(devices), x)

    def outputs(self, devices: tuple[Device, ...], x: jax.Array) -> jax.Array:
        """Compute the logits or regression outputs of every device on the same inputs, `[B, …] → [N, B, K]`."""
        return jnp.concatenate([models.outputs(x) for models in self._list_models(devices)])

    def _list_models(self, devices: tuple[Device, ...]) -> list[GroupModels]:
        return [GroupModels(group, stacked) for group, stacked in zip(self.groups, devices, strict=True)]

    @property
    def shapes(self) -> tuple[Device, ...]:
        """Shapes and dtypes of the arrays that `init` returns: one stacked `Device` for each group of devices."""
        if "devices" not in self._traced:
            self._traced["devices"] = jax.eval_shape(self.init, abstract_key())
        return self._traced["devices"]

    def outputs_count(self, problem: Problem) -> int:
        """Find `K`, the number of outputs that each model gives for one input of the problem."""
        counts = {group.learner.num_outputs for group in self.groups}
        if len(counts) == 1 and (count := counts.pop()) is not None:
            return count
        example = jax.ShapeDtypeStruct((1, *problem.x.shape[1:]), problem.x.dtype)
        if example not in self._traced:
            self._traced[example] = jax.eval_shape(self.predict, self.shapes, example).shape[-1]
        return self._traced[example]

    @property
    def parameters(self) -> PyTree:
        """Shapes `[N, …]` of the devices' stacked parameters; assumes that all devices have the same architecture."""
        return self.shapes[0].params

    def parameter_counts(self) -> list[int]:
        """Return the number of model parameters per device, for each group of devices with the same architecture."""
        return [sum(math.prod(leaf.shape[1:]) for leaf in jax.tree.leaves(device.params)) for device in self.shapes]

    def check(self, problem: Problem) -> None:
        """Reject a problem from which these devices cannot learn.

        Raises:
          InputError: the problem and the population differ in the number of devices, in the task, or in whether they
            use DP-SGD; or the number of model outputs does not fit the labels or regression targets.
        """
        counts = {"private examples": len(problem.private_indices), "a graph": problem.network.devices}
        for source, count in counts.items():
            if count != self.size:
                raise InputError(f"the problem has {source} for {count} devices, but the population has {self.size}")
        task = infer_task(problem.y)
        if any(group.learner.task.metric != task.metric for group in self.groups):
            raise InputError(
                f"these learners do not accept targets of dtype {problem.y.dtype}; pass task=infer_task(problem.y) to "
                "supervised_learner"
            )
        if {group.learner.protected for group in self.groups} != {problem.protection is not None}:
            raise InputError("DP-SGD needs both protected learners and a problem from `learning.calibrate_dp_noise`")
        check_targets(problem, self.outputs_count(problem))


def _are_examples_at_hand(x: Any, ids: jax.Array | slice, devices: int) -> bool:
    """Return whether each of the devices `ids` is computed on the shard that holds its examples."""
    if not getattr(x, "spread", False):
        return True
    groups = itertools.starmap(range, itertools.pairwise(itertools.accumulate(x.layout, initial=0)))
    return isinstance(ids, slice) and range(devices)[ids] in groups


def find_training_chunk(population: Population, group: Group) -> int | None:
    """Return how many devices of a group train at a time on the current mesh; predictions use `Group.chunk`."""
    if population.sequential:
        return 1
    if not (group.chunk and population._minibatch_bytes):
        return group.chunk
    return current_plan().limit_training_chunk(group.chunk, population._minibatch_bytes, shard_count())


class _DeviceTrainer(NamedTuple):
    """The local training of `Population.train_group`, which documents `correct`, `term` and `step`."""

    population: Population
    learner: Learner
    most_steps: int  # length of the loop, which the device with the most examples needs
    examples: int  # set only with `Population.shares_examples`
    classes: int  # set only with logit adjustment
    is_sporadic: bool  # whether devices send soft decisions even in rounds without a step
    correct: Correct | None
    term: LossTerm | None
    step: Callable | None

    def draw_minibatches(self, group: Group, key: jax.Array, parts: _DeviceInputs) -> _DeviceInputs:
        """Draw for all devices and steps at once, because a draw consists of many small operations."""
        if self.learner.protected:  # DP-SGD draws in each step
            return parts
        sizes = self.population.batch_size, self.population.local_epochs
        reads_all = self.population.local_epochs or not self.population.batch_size
        if reads_all and isinstance(parts.indices, Offsets):  # the draws would be padded to the largest device
            return parts

        def draw(
            key: jax.Array,
            carry: tuple,
            number: jax.Array,
            indices: jax.Array,
            size: jax.Array,
            largest: jax.Array | None,
        ) -> tuple:
            key = jax.random.fold_in(key, number)
            sample = make_minibatch_sampler(key, self._list_rows(indices), size, *sizes, largest)
            return carry, jax.vmap(sample)(jnp.arange(self.most_steps))

        arguments = parts.number, parts.indices, parts.size, parts.largest
        _, minibatches = group._replace(chunk=None).map(draw, key, (), *arguments)
        return parts._replace(minibatches=minibatches)

    def _list_rows(self, indices: jax.Array | None) -> jax.Array:
        return jnp.arange(self.examples) if indices is None else indices

    def draw_and_gather_examples(
        self, group: Group, key: jax.Array, parts: _DeviceInputs, x: Any, y: Any
    ) -> tuple[_DeviceInputs, Any, Any]:
        """Draw the minibatches, and send each shard its devices' examples, or only the drawn ones if they are fewer."""
        # XLA would divide even these few numbers, and gather them again for each use.
        indices, size, number = replicate_stacked((parts.indices, parts.size, parts.number))
        parts = parts._replace(indices=indices, size=size, number=number)
        uses_few = 0 < self.most_steps * self.population.batch_size < indices.shape[1]
        if self.learner.protected or not uses_few:
            indices, x, y = gather_device_examples(indices, x, y)
            return self.draw_minibatches(group, key, parts._replace(indices=indices)), x, y
        keys, rows, weights = self.draw_minibatches(group, key, parts).minibatches
        labels = y.rows[jnp.asarray(indices)] if self.learner.adjusts else None
        places, x, y = gather_device_examples(rows.reshape(len(rows), -1), x, y)
        return parts._replace(minibatches=(keys, places.reshape(rows.shape), weights), labels=labels), x, y

    def train(self, shared: _SharedInputs, device: Device, part: _DeviceInputs) -> tuple[Device, Phase]:
        """Take all steps of ONE device."""
        round = shared.round if part.round is None else part.round
        # The schedule follows the round, so that devices that have taken fewer steps do not fall behind in it.
        first_step = round * self.most_steps
        device = device._replace(optimizer=set_schedule_count(device.optimizer, first_step))
        steps = self.population.steps_per_round(part.size)
        divisor = steps
        if part.active is not None:
            divisor = jnp.maximum(steps, 1)
            steps = jnp.where(part.active, steps, 0)

        take_step = partial(self._take_step, self._make_batch_loader(shared, part), shared, part, first_step)
        zeros = jax.tree.map(jnp.zeros_like, device.params) if self.correct else None
        decisions = None if part.targets is None else jnp.zeros_like(part.targets)
        start = _StepCarry(device, zeros, decisions, part.carried)
        if self.is_sporadic:
            trial, _ = take_step(start, jnp.int32(0))
            start = start._replace(soft_decisions=trial.soft_decisions)

        is_loose = part.largest is not None
        end, (loss, divergence, collected) = take_steps(take_step, start, steps, self.most_steps, is_loose)
        mean_gradient = jax.tree.map(lambda leaf: leaf / divisor, end.gradient_sum)
        phase = Phase(loss, divergence, jnp.int32(steps), end.soft_decisions, mean_gradient, collected, end.carried)
        return end.device, phase

    def _make_batch_loader(self, shared: _SharedInputs, part: _DeviceInputs) -> Callable[[jax.Array], tuple]:
        """Make the function that maps the number of a step to its key and its private minibatch."""
        x, y = shared.x, shared.y
        if shared.noise_key is not None:
            key = jax.random.fold_in(shared.key, part.number)
            sample = make_poisson_sampler(
                shared.noise_key, part.noise_stream, x, y, part.indices, part.size, part.protection
            )
            return lambda number: (jax.random.fold_in(key, number), sample(number))
        frequencies: tuple = ()
        if self.learner.adjusts:
            labels = y[self._list_rows(part.indices)] if part.labels is None else part.labels
            frequencies = (class_frequencies(labels, part.size, self.classes),)

        def look_up(number: jax.Array) -> Any:
            return jax.tree.map(lambda leaf: leaf[number], part.minibatches)

        draw: Callable[[jax.Array], Any] = look_up
        if part.minibatches is None:
            options = self.population.batch_size, self.population.local_epochs, part.largest
            device_key = jax.random.fold_in(shared.key, part.number)
            draw = make_minibatch_sampler(device_key, part.indices, part.size, *options)

        def load(number: jax.Array) -> tuple:
            key, rows, weight = draw(number)
            return key, (x[rows], y[rows], weight, *frequencies)

        return load

    def _take_step(
        self,
        load_batch: Callable[[jax.Array], tuple],
        shared: _SharedInputs,
        part: _DeviceInputs,
        first_step: jax.Array,
        carry: _StepCarry,
        number: jax.Array,
    ) -> tuple[_StepCarry, tuple]:
        """Take the step with this `number` in the round; return the new carry, and the metrics to be summed."""
        learner = self.learner
        term = self.term
        device = carry.device
        key, batch = load_batch(number)
        count = first_step + number
        public = (shared.reference, part.targets, *(() if part.mask is None else [part.mask]))
        indices = self._number_examples(shared.key, part, number) if term else None
        options = self._collect_options(part, count, indices)
        gradient, info = learner.gradient(key, device.params, batch, *public, **options)
        corrected = self._correct_gradient(key, gradient, device.params, part.correction)

        def gradient_at(params: PyTree) -> PyTree:
            checkpoint_name(info.loss, FURTHER_GRADIENT)
            return learner.gradient(key, params, batch, *public, **options)[0]

        def update(model: Device, gradient: PyTree) -> Device:
            # The model may be a second one, whose new optimizer does not yet know the number of the step.
            return learner.update(model._replace(optimizer=set_schedule_count(model.optimizer, count)), gradient)

        carried = carry.carried
        if self.step:
            checkpoint_name(info.loss, FIRST_GRADIENT)
            result = self.step(LocalStep(corrected, gradient_at, update), device, carried)
            device, carried = _check_result(self.step, "the pair (device, carried)", result, (device, carried))
        else:
            device = learner.update(device, corrected)

        gradient_sum = jax.tree.map(jnp.add, carry.gradient_sum, gradient) if self.correct else None
        collected = None
        if term and term.collect and info.activations:
            x, _, weight = batch[:3]
            collected = term.collect(
                _with_indices(info.activations, indices), jnp.ones(len(x)) if weight is None else weight
            )
        summands = info.loss, info.distillation_loss, collected
        if find_states(device.optimizer, optax.ApplyIfFiniteState):
            gradient_sum, summands = _drop_skipped_step(device, (gradient_sum, summands), carry.gradient_sum)
        return _StepCarry(device, gradient_sum, info.soft_decisions, carried), summands

    def _number_examples(self, key: jax.Array, part: _DeviceInputs, number: jax.Array) -> jax.Array:
        """Draw a step's minibatch again, as numbers among the device's examples; XLA drops this if nothing reads it."""
        numbers = jnp.arange(len(self._list_rows(part.indices)))
        sizes = self.population.batch_size, self.population.local_epochs
        sample = make_minibatch_sampler(jax.random.fold_in(key, part.number), numbers, part.size, *sizes, part.largest)
        return sample(number).rows

    def _collect_options(self, part: _DeviceInputs, count: jax.Array, indices: Any) -> dict[str, Any]:
        """Return the keywords of `Learner.gradient`, after `count` steps of the schedule."""
        options: dict[str, Any] = {}
        if self.term:
            options["term"] = partial(_compute_term, self.term.loss, part.arrays, indices)
        options |= part.options
        if self.learner.step_sizes and part.targets is not None:
            # All steps of a round pull toward the same targets, so they share the limit.
            options["step_size"] = self.population.steps_per_round(part.size) * self.learner.step_sizes(count)
        if self.learner.weight_factors and part.targets is not None:
            options["weight_factor"] = self.learner.weight_factors(count)
        return options

    def _correct_gradient(self, key: jax.Array, gradient: PyTree, params: PyTree, correction: PyTree) -> PyTree:
        corrected = gradient
        if self.correct:
            corrected = self.correct(key, gradient, params, correction)
            corrected = _check_result(self.correct, "a gradient", corrected, gradient)
        # The "gradient" of a running statistic is its change, which a correction must not alter.
        return fill_missing(self.learner.trained(corrected), gradient)


def _drop_skipped_step(device: Device, results: tuple, earlier_sum: PyTree) -> tuple:
    """Leave an infinite step out of a sum of gradients and out of the metrics, if it has not harmed the parameters."""

    def is_finite(tree: PyTree) -> jax.Array:
        return jnp.stack([jnp.isfinite(leaf).all() for leaf in jax.tree.leaves(tree)]).all()

    is_skipped = is_finite(device.params) & ~is_finite(results)
    without_step = earlier_sum, jax.tree.map(jnp.zeros_like, results[1])
    return jax.tree.map(partial(jnp.where, is_skipped), without_step, results)


def _with_indices(seen: Activations, indices: Any) -> Activations:
    """Replace the places in the minibatch by the examples' `indices`; a user's learner may not give such places."""
    return seen._replace(indices=indices if seen.indices is None else indices[seen.indices])


def _compute_term(loss: Callable, arrays: PyTree, indices: Any, seen: Activations) -> jax.Array:
    """Call the function of a `LossTerm`, and refuse a result that would silently broadcast against the loss."""
    try:
        read_signature(loss).bind(seen, arrays)
    except TypeError:
        raise InputError(f"{locate_function(loss)}: a loss term must take the two arguments (batch, arrays)") from None
    values = call_on_values_first(loss, _with_indices(seen, indices), arrays)
    if values is None or jnp.shape(values) not in ((), (1,), seen.labels.shape[:1]):
        got = "None" if values is None else f"the shape {list(values.shape)}"
        raise InputError(f"{locate_function(loss)}: a loss term must return one number per example, got {got}")
    return values


def _check_result(function: Callable, content: str, result: PyTree, expected: PyTree) -> PyTree:
    """Return the `result` of a user's function, unless it has another structure or other shapes than `expected`."""
    with contextlib.suppress(ValueError, TypeError):
        filled = result is not None and fill_missing(result, expected)
        if jax.tree.all(jax.tree.map(lambda a, b: jnp.shape(a) == b.shape, filled, expected)):
            return filled
    raise InputError(
        f"{locate_function(function)}: this function must return {content}, with the shapes that it was given; it acts "
        "on one device, so pass stacked arrays beside it, as in `corrections`, and not through a closure"
    )


def class_frequencies(labels: jax.Array, count: jax.Array, classes: int) -> jax.Array:
    """Compute the class frequencies `[K]` among the first `count` labels."""
    return jnp.zeros(classes).at[labels].add(jnp.arange(len(labels)) < count) / count


def single_group(population: Population, algorithm: str) -> Group:
    """Return the only group of a population whose devices all have the same architecture.

    Args:
      population: the devices.
      algorithm: name of the algorithm, for error messages.

    Raises:
      InputError: there are several groups.

    Examples:
      >>> group = ddjax.Group(learner, 8)
      >>> single_group(ddjax.Population([group], batch_size=16), "my_algorithm").size
      8
    """
    if len(population.groups) > 1:
        raise InputError(
            f"{algorithm} shares parameters, so all devices need the same architecture and encoder, but there are "
            f"{len(population.groups)} groups; give one model, or use distillation, which shares soft decisions, "
            "or another algorithm for different architectures (see --help=algorithm)"
        )
    return population.groups[0]
