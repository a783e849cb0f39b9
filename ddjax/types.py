"""Core types that all subpackages use: problem, learner, mixer and algorithm."""

from collections.abc import Callable, Mapping, Set
from typing import Annotated, Any, NamedTuple

import jax
import numpy as np

PyTree = Any


def working_dtype() -> np.dtype:
    """Return the dtype of all floating-point arrays of a run: float32, or float64 if `jax_enable_x64` is set."""
    return np.dtype(jax.dtypes.canonicalize_dtype(float))


@jax.tree_util.register_static
class Capacity(int):
    """A number of examples that determines the shapes of arrays, and so is no leaf of a pytree."""


class Protection(NamedTuple):
    """Parameters of DP-SGD on each device (see `learning.calibrate_dp_noise`).

    Attributes:
      rate: `[N]` Poisson sampling rate: the probability with which a device draws each of its examples in a step.
      noise_multiplier: `[N]` standard deviation of the noise, relative to the clipping norm.
      clipping_norm: `[N]` norm to which the gradient of each example is clipped.
      epsilon: `[N]` total privacy loss `ε` of all steps of the run. It is only reported, and does not affect training.
      capacity: most examples that a step can use; a larger sample counts as empty. With `None`, all examples fit.
    """

    rate: jax.Array
    noise_multiplier: jax.Array
    clipping_norm: jax.Array
    epsilon: jax.Array
    capacity: Capacity | None = None


class Problem(NamedTuple):
    """Data from which the devices learn; jitted functions take it as an argument instead of closing over it.

    There are `N` devices, `M` private examples in all, `R` reference examples and `T` test examples; an input has shape
    `[…]`. All floating-point arrays have the `working_dtype`, unless a user's loss keeps the inputs as they were given.
    Inputs that are dictionaries of arrays, and targets that only a user's loss can read, are packed into rows of
    uint32.

    The problem that a simulation gives to an algorithm lacks `x_test`, `y_test`, `extra_test`, `triggered_test` and
    `new_devices`; using one of them raises `InputError`. Only `Algorithm.check`, which returns nothing, sees them.

    Attributes:
      x: `[M, …]` private inputs of all devices, pooled.
      y: `[M]` labels, integers in `[0, K)`, or `[M, K]` floating-point regression targets.
      private_indices: `[N, n_max]`; row `n` lists the indices into `x` of the examples of device `n`, followed by
        padding. If a few devices have far more examples than the others, this is a `backend.offsets.Offsets`, which
        takes no memory for the padding. It indexes `x` and `y`; to index other arrays, convert it with `jnp.asarray`.
      private_counts: `[N]` number of examples that each device holds, which may differ between devices. The remaining
        entries of `private_indices` are padding.
      reference: `[R, …]` inputs of the reference set, also known as the public or proxy dataset.
      network: the communication graph, static or time-varying, as a `networks.Network`. In its mixing matrix, `W[n, m]`
        is the weight that device `n` gives to the values it receives from `m`.
      x_test: `[T, …]` test inputs, held by no device.
      y_test: `[T]` or `[T, K]` targets of the test inputs.
      known: `[N, R]` bool, the reference examples that device `n` has; `None` if each device has all examples.
      reference_labels: `[R]` or `[R, K]` targets of the reference examples, for an algorithm whose entry has the trait
        `reference_labels`; otherwise `None`, so that no algorithm can see them by mistake.
      private_test: the local test sets of all devices, as a tuple of inputs `[P, …]`, targets and device indices `[P]`.
        Each index says which device is tested on that example. `None` if there are no local test sets.
      new_devices: the examples of held-out devices, which take no part in training, in the format of `private_test`;
        `None` if there are no such devices.
      extra_test: inputs `[S, …]` and targets of an additional test set, on which every device is tested; `None` if
        there is none.
      protection: parameters of DP-SGD; `None` without differential privacy.
      selected: result of client selection for the current round (see `simulation.selection`): the indices `[m]` of the
        selected devices, and the weights `[N]` of all devices in the server's average. `None` if the server draws
        devices uniformly.
      timing: speeds of the devices under one hardware profile (`simulation.Timing`). `None` unless the speeds affect
        the training itself, as they do in asynchronous algorithms.
      triggered_test: test inputs that contain a backdoor trigger, and the attacker's target labels for them; `None`
        without a backdoor attack.
    """

    x: jax.Array
    y: jax.Array
    private_indices: Any
    private_counts: jax.Array
    reference: jax.Array
    network: Any
    x_test: jax.Array
    y_test: jax.Array
    known: jax.Array | None = None
    reference_labels: jax.Array | None = None
    private_test: tuple[jax.Array, ...] | None = None
    new_devices: tuple[jax.Array, ...] | None = None
    protection: Protection | None = None
    extra_test: tuple[jax.Array, ...] | None = None
    selected: tuple[jax.Array, jax.Array] | None = None
    timing: Any = None
    triggered_test: tuple[jax.Array, ...] | None = None


class Device(NamedTuple):
    """State that one device keeps between steps; when stacked, every leaf has a leading device axis."""

    params: PyTree
    optimizer: PyTree


class Activations(NamedTuple):
    """Values from the forward pass on a private minibatch, from which an algorithm can compute its own loss term.

    Attributes:
      inputs: `[B, …]` inputs, after augmentation.
      labels: `[B]` labels, or `[B, K]` regression targets.
      outputs: `[B, K]` logits, or the predictions of a regression.
      features: `[B, D]` inputs of the last layer; `None` if that layer is not dense.
      loss: `[B]` private loss.
      partner: `[B, K]` outputs of the other model, if the device trains both a private and a proxy model (see
        `learning.with_proxy`); otherwise `None`.
      indices: `[B]` numbers of the examples among the device's own, from 0, as in the rows of `private_indices`.
    """

    inputs: Any
    labels: jax.Array
    outputs: jax.Array
    features: Any
    loss: jax.Array
    partner: Any = None
    indices: Any = None


class StepInfo(NamedTuple):
    """Metrics of a local step, measured before the step.

    Attributes:
      loss: `[]` private loss.
      distillation_loss: `[]` mean divergence from the distillation targets, not multiplied by the distillation weight.
        If there are no targets, this field is the mean of the additional loss term that the algorithm passed to
        `Learner.gradient` as `term`.
      soft_decisions: `[b, K]` soft decisions (soft labels) on the reference minibatch; `None` without targets.
      activations: the `Activations` of the forward pass, with the field `inputs` left out; `None` if the algorithm adds
        no loss term.
    """

    loss: jax.Array
    distillation_loss: jax.Array
    soft_decisions: jax.Array | None
    activations: Activations | None = None


class Learner(NamedTuple):
    """Functions with which ONE device learns; none of them depends on other devices.

    A minibatch is `(x [B, …], y [B], weight [B])`; `weight` is `None` if all examples have the same weight. If
    `adjusts` is true, a minibatch has a fourth part, the class frequencies `[K]` on the device. The arguments
    `reference` `[b, …]` and `targets` `[b, K]` are reference examples and their distillation targets; both are `None`
    if the device learns only from its private data. The mask `known` `[b]` is passed only if the device lacks some of
    the reference examples, which are then left out of the loss. If `protected` is true, a minibatch is a
    `learning.dp_sgd.Sample`, which gives one noisy gradient and hides its examples.

    Attributes:
      init: `(key) → Device`.
      restart: `(params) → Device`, with a fresh optimizer.
      gradient: `(key, params, minibatch, reference, targets[, known]) → (gradient, StepInfo)`, the gradient of the loss
        at `params`. The optional keyword `term` is a function `(Activations) → [B]`, whose result is added to the loss
        of each private example. The optional keyword `target_weights` `[b]` weighs the reference examples.
      update: `(device, gradient) → Device`, one optimizer step. It advances the learning rate schedule, for which the
        local steps of a round make one round. `distill_on_reference` takes any number of steps at a round's rate.
      predict: `(device, x [B, …]) → [B, K]` soft decisions: class probabilities, or the predictions of a regression.
      objective: `(params, minibatch, reference, targets) → []`, the loss that the function `gradient` differentiates.
      task: a `learning.tasks.Task`, such as classification or regression.
      outputs: `(params, x [B, …]) → [B, K]` raw outputs of the model: logits, or the predictions of a regression.
      follow: `(compare, params, x [B, …], targets [B, …], share [B], key) → (gradient, loss [])`, for training with a
        custom loss. `compare(outputs, targets) → [B]` gives the loss of each example, and `share` gives its weight.
        The returned loss is the weighted sum of these losses, or their mean if `share` is `None`.
      adjusts: whether the private loss uses logit adjustment, which depends on the class frequencies of the device.
      proxy: learner of a second, small model, which the device uses for all communication (see `learning.with_proxy`);
        `None` if the device has only one model.
      protected: whether `gradient` uses DP-SGD: it clips the gradient of each private example and adds noise.
      augments: whether `gradient` applies random data augmentation to private examples.
      micro_batch: number of examples in one forward and backward pass; 0 for all.
      trained: `(params) → params`, the trainable parameters; running statistics, such as those of BatchNorm, become
        `None`. For a running statistic, a gradient pytree holds the difference `old − new` instead of a derivative.
        `update` subtracts this difference directly, without the optimizer.
      frozen: hash of the frozen parameters, which all devices share; empty if there are none.
      normalization: names of the normalization layers, as dotted paths (see `models.by_name`); `None` if they are not
        known.
      features: `(params, x [B, …]) → [B, D]`, the inputs of the last layer in evaluation mode; `None` if that layer is
        not dense.
      training_outputs: `(params, x [B, …], key) → [B, K]`, the outputs in training mode. The function `follow` computes
        its loss from these outputs.
      returns_probabilities: `() → bool`, whether the model ends with a softmax or a sigmoid; false until the model has
        been called. For such a model, `outputs` converts the probabilities back into logits.
      training_decisions: `(params, x [B, …], key) → [B, K]`, the soft decisions in training mode.
      example_losses: `(params, x [B, …], y [B, …]) → [B]`, the private loss of each example in evaluation mode.
      complete: `(key, params, gradient) → gradient`, which adds to a result of `follow` on private examples the
        penalties and the noise that the function `gradient` includes.
      starts: `() →` stacked parameters from which the devices start in place of those of `init`; usually `None`.
      penalty: `(params) → []`, the part of `objective` that `StepInfo.loss` leaves out, such as an L2 penalty.
      is_random: whether `gradient` depends on its key, as with dropout, augmentation or noise.
      forward: `(params, x [B, …]) → (outputs, [B, K])`, what a user's loss gets from the model in evaluation mode, and
        the soft decisions.
      has_own_loss: whether the private loss is a user's function in place of `task.loss`.
      num_outputs: number `K` of values in a soft decision, if it is known without tracing the model; otherwise `None`.
      scores: names of the user's loss and metrics that each evaluation measures.
      augment: `(key, x [B, …]) → [B, …]`, the learner's data augmentation; it returns `x` if there is none.
      shares_pass: whether the private and the reference minibatch take one forward pass, as with BatchNorm. If so,
        `gradient` and `objective` take the keyword `separate_passes`, which gives each minibatch a pass of its own.
      step_sizes: `(number of the step) → η`, for Polyak's limit on the distillation weight; `None` for a constant
        weight. `Population.train` passes `η` times the steps of a round to `gradient`, as the keyword `step_size`.
      joint_scores: name and function of the user's loss and metrics that do not treat each example alone.
      device_objective: the `DeviceObjective` whose method `gradient` is, unless a wrapper has replaced that.
      weight_factors: `(number of the step) → factor` of the distillation weight, which `Population.train` passes to
        `gradient` as the keyword `weight_factor`; `None` for the factor 1.
    """

    init: Callable[[jax.Array], Device]
    restart: Callable[[PyTree], Device]
    gradient: Callable[..., tuple[PyTree, StepInfo]]
    update: Callable[[Device, PyTree], Device]
    predict: Callable[[Device, jax.Array], jax.Array]
    objective: Callable[..., jax.Array]
    task: Any
    outputs: Callable[[PyTree, jax.Array], jax.Array]
    follow: Callable[..., tuple[PyTree, jax.Array]]
    adjusts: bool = False
    proxy: Any = None
    protected: bool = False
    augments: bool = False
    micro_batch: int = 0
    trained: Callable[[PyTree], PyTree] = lambda params: params
    frozen: str = ""
    normalization: frozenset[str] | None = None
    features: Callable[[PyTree, jax.Array], Any] = lambda params, x: None
    training_outputs: Any = None
    returns_probabilities: Callable[[], bool] = lambda: False
    training_decisions: Any = None
    example_losses: Any = None
    complete: Callable[[jax.Array, PyTree, PyTree], PyTree] = lambda key, params, gradient: gradient
    starts: Any = None
    penalty: Callable[[PyTree], Any] = lambda params: 0.0
    is_random: bool = False
    forward: Any = None
    has_own_loss: bool = False
    num_outputs: int | None = None
    scores: tuple[str, ...] = ()
    augment: Callable[[jax.Array, jax.Array], jax.Array] = lambda key, x: x
    shares_pass: bool = False
    step_sizes: Any = None
    joint_scores: tuple[tuple[str, Any], ...] = ()
    device_objective: Any = None
    weight_factors: Any = None


# Prefix of a kind of message that a device sends only after it has received its incoming messages of that kind.
RELAYED = "relayed "
# Prefix of a kind of message from the server's earlier rounds, which a device fetches and learns from before its steps.
MISSED = "missed "


class Traffic(NamedTuple):
    """Numbers of messages sent in one round, or the size in bytes of one message.

    There is one field for each direction of communication. Each field is a dictionary whose keys name the types of
    message.

    Attributes:
      peer: from device to device. Counts are `[N, N]`, with the receiver as row and the sender as column. If the graph
        is an edge list (`networks.Links`), counts are `[E]`, one for each link of `at_round(keys.graph, round)`. On a
        large complete graph, `MixingMatrix.broadcasts` gives one row `[1, N]` for all receivers.
      up: from a device to the server, `[N]`.
      down: from the server to a device, `[N]`.
    """

    peer: dict[str, Any] = {}  # noqa: RUF012 (never written to)
    up: dict[str, Any] = {}  # noqa: RUF012
    down: dict[str, Any] = {}  # noqa: RUF012


class MixerState(NamedTuple):
    """State that a mixer (an aggregation rule) keeps between rounds.

    Attributes:
      rows: state that is kept for each device. When soft decisions are mixed, it is kept for each device and reference
        example (see `leading` in `Mixer`). Distillation passes the mixer only the entries for the round's reference
        minibatch, and writes them back afterwards. A mixer therefore need not know which examples were drawn.
      rest: all other state.
    """

    rows: PyTree = ()
    rest: PyTree = ()


# Marks a field that only describes the functions in the other fields, so that stored runs need not compare it.
DERIVED = "derived"
# Requirements that a mixer can declare.
NEEDS = {
    "fixed_graph": "the same neighbours in every round",
    "lossless": "every message to arrive",
    "running": "a running value that is carried from round to round, rather than a fresh value in each round",
}
# Properties that a mixer can declare.
TRAITS = {
    "biased": "Mixing changes the mean over devices, which consensus `tracking` does not allow.",
    "linear": "Mixing is multiplication by `W`, so the eigenvalues of `W` determine which step sizes are stable.",
    "damped": "Mixing never reverses a disagreement, so every consensus step size below 1 is stable.",
    "compressed": "Compression is lossy, and the compression error stays with the sender.",
    "late": "Neighbours' values may be stale, so only step sizes below Gershgorin's bound are stable.",
    "central": "Messages go through a server, and the graph is not used.",
    "relayed": "Devices relay messages, so a subset of the devices can mix over the links of the whole graph.",
    "by_link": "The mixer reads each message separately, so it is faster if the graph is stored as an edge list.",
    "copies": "Devices send differences from public copies of their values, which are `MixerState.rows`.",
    "compares": "A device compares each message with its own last value, which is in `MixerState.rows`.",
}


class Mixer(NamedTuple):
    """Aggregation rule that combines the values of the devices, over a graph or through a server.

    `x` contains the values to combine, as a pytree whose leaves are `[N, …]`. `leading` is the number of batch axes of
    `x`: 1 for parameters (devices), and 2 for soft decisions (devices and reference examples). The arrays in
    `MixerState.rows` begin with the same batch axes.

    Attributes:
      init: `(x, leading) → MixerState`.
      mix: `(key, x, MixerState, NetworkRound) → (x, MixerState, Traffic)`.
      message_bytes: `(x, leading) → Traffic` of ints, from the shapes and dtypes of `x`.
      name: name of the mixer in error messages.
      weights: requirement on the mixing matrix `W`: `doubly`, `column` or `row` stochastic, or `links` if weights do
        not matter. A doubly stochastic matrix meets all of these requirements.
      needs: the mixer's requirements, as keys of `NEEDS`, such as `fixed_graph`.
      traits: further properties of the mixer, as keys of `TRAITS`, such as `linear`.
      among: `(members) → Mixer`, which restricts the mixer to the devices with the indices `members`; `None` if the
        mixer works unchanged on any subset of the devices.
      rule: the aggregation rule from which `mixing.inboxes.mixer_from_rule` built this mixer; `None` for other mixers.
        A server can also apply this rule.
      fewest: minimum number of values that each device must combine, including its own value.
      plain_mean: the function `mix`, if that only averages what it receives. It does not describe another `mix`.
      layer: how this mixer wraps another (see `mixing.layers`); `None` if it does not say so.
      call: the call of ddjax that has built it, by which stored runs recognize it; `None` for a user's mixer.
    """

    init: Callable[[PyTree, int], MixerState]
    mix: Callable[..., tuple[PyTree, MixerState, Traffic]]
    message_bytes: Callable[[PyTree, int], Traffic]
    name: str = "this mixing"
    weights: str = "doubly"
    needs: Set[str] = frozenset()
    traits: Set[str] = frozenset()
    among: Callable[[np.ndarray], Mixer] | None = None
    rule: Callable[[jax.Array, jax.Array], jax.Array] | None = None
    fewest: int = 1
    plain_mean: Annotated[Callable | None, DERIVED] = None
    layer: Annotated[Any, DERIVED] = None
    call: Annotated[Any, DERIVED] = None


# In `Info.distillation_loss`, this value ends a run because its consensus rule has computed NaN. If `Info.loss` has it,
# too, a protocol has given negative targets to the default loss.
INVALID_TARGETS = -np.inf


class Info(NamedTuple):
    """Metrics of one round.

    Attributes:
      loss: `[N]` private loss, summed over the optimizer steps that a device took.
      distillation_loss: `[N]` divergence from the distillation targets, summed in the same way.
      steps: `[N]` number of optimizer steps.
      messages: numbers of messages sent.
      operations: how much each operation of a protocol or a rule has done, for `simulation.Timing`. An entry is the
        `Traffic` of a message, or `[N]` the number of steps or the share of the examples that a device has processed.
    """

    loss: jax.Array
    distillation_loss: jax.Array
    steps: jax.Array
    messages: Traffic
    operations: tuple[Any, ...] = ()


class DevicesState(NamedTuple):
    """State of an algorithm that keeps only the devices' own states (models and optimizers) between rounds.

    Attributes:
      round: `[]` number of rounds done.
      devices: the devices' states, as one stacked `Device` for each group of devices with the same architecture.
    """

    round: jax.Array
    devices: tuple[Device, ...]


class RuleAnalysis(NamedTuple):
    """Functions with which warnings and studies examine the consensus rule of an algorithm.

    Attributes:
      outline: `(problem) →` the messages of the rule, and their order.
      find_targets: `(state, problem, soft decisions, mix) →` the targets of the next round.
      describe_invalid_targets: `(problem, rounds) →` why the targets are no probabilities; empty if they are.
    """

    outline: Callable[[Problem], Any]
    find_targets: Callable[..., jax.Array]
    describe_invalid_targets: Callable[[Problem, int], str]


class Algorithm(NamedTuple):
    """Complete algorithm, as pure functions of a state that holds all devices, stacked along a leading axis.

    Attributes:
      init: `(key, problem) → state`. A state has at least the field `round` (`[]`, rounds done). If devices have
        several architectures, the state also has the field `devices`, with a stacked pytree for each architecture. This
        field determines how private examples are sharded.
      round: `(key, state, problem) → (state, Info)`; every round has its own `key`.
      predict: `(state, x [B, …]) → [N, B, K]` soft decisions of every device.
      message_bytes: `(problem) → Traffic` of ints, the exact bytes of one message of each kind.
      check: `(problem)`, called on the host by `Simulation`; raises `InputError` for a problem that the algorithm
        cannot handle.
      extras: optional hooks and metadata, by name. An algorithm may set the following ones:

        - `start`: `(state, problem) → state`, called on the host after `init`, for work that cannot be compiled. A
          compiled program must not call back to the host, because the call can deadlock with a thread that is waiting
          in a collective operation.
        - `shared`: names of the state's global fields, such as the server's parameters; `round` need not be listed. All
          other fields are per device, and their leaves must be `[N, …]`. If a device misses a round (see
          `networks.Faulty`), its entries in the per-device fields stay unchanged. Each accelerator holds a copy of the
          global fields, except for their leaves `[N, …]`.
        - `devices`: function that computes the devices' personalized models from the state, in the format of
          `state.devices`. It is for states that have no field `devices`.
        - `passes`: how often a device goes through its local steps in a round, if not once. A deadline needs this
          number before the round.
        - ddjax itself sets `average` (the averaged model), `population` (the devices' learners), `scored` (a mask of
          the devices to evaluate), `device_sample` (how to draw some of them) and `disagreement_sample` (a number of
          reference examples), and uses them for evaluation (see `simulation.metrics` and `simulation.personal`). It
          sets `has_client_privacy` if a server adds noise, so that only values with noise can end the run.
      mixers: the mixers that a run has given to the algorithm, by what they mix, such as `parameters`.
      list_messages: `(problem) →` a record of each message, if the algorithm is a rule, a method or a protocol.
      rule: what the trace of a consensus rule shows; `None` for other algorithms.
      outline_method: `(problem) →` what the trace of a method shows; `None` for other algorithms.
      list_stages: `(problem) →` what the devices of a protocol compute and send; `None` for other algorithms.
      server_model: `(state) →` the parameters of a server's own model, if that makes all predictions.
      server_options: the function `round` of `build_fedavg`, and the options that it applies.
    """

    init: Callable[[jax.Array, Problem], Any]
    round: Callable[[jax.Array, Any, Problem], tuple[Any, Info]]
    predict: Callable[[Any, jax.Array], jax.Array]
    message_bytes: Callable[[Problem], Traffic]
    check: Callable[[Problem], None] = lambda problem: None
    extras: Mapping[str, Any] = {}
    mixers: Mapping[str, Mixer] = {}
    list_messages: Callable[[Problem], Any] | None = None
    rule: RuleAnalysis | None = None
    outline_method: Callable[[Problem], Any] | None = None
    server_model: Callable[[Any], PyTree] | None = None
    server_options: tuple[Callable, Any] | None = None
    list_stages: Callable[[Problem], Any] | None = None
