"""Registries of the algorithms, the consensus rules, and the out-of-distribution detectors."""

import dataclasses
from collections.abc import Callable, Mapping, Set
from functools import partial
from typing import Any, NamedTuple

from ddjax.mixing.registry import FAULTS, with_link_rates
from ddjax.registry import ConfiguredEntry, Registry
from ddjax.theory.convergence import measure_averaging
from ddjax.types import Mixer

# Settings of local training, which every algorithm that trains uses. `SENDING` is for those that
# send messages without a mixer.
TRAINING = (
    "optimizer",
    "learning_rate",
    "learning_rate_schedule",
    "batch_size",
    "local_steps",
    "local_epochs",
    "activation",
    "micro_batch",
    "temperature",
    "logit_adjustment",
    "weights",
    "weight_decay",
    "augment",
    "sam_radius",
    "learning_rate_warmup",
    "gradient_noise",
    "nonconvex_penalty",
    "loss_function",
    "frozen",
)
SENDING = (*TRAINING, *FAULTS)
MIXING = ("mixing", "compressor", "byzantine")
ATTACKABLE = (*SENDING, "byzantine")  # for algorithms that aggregate messages without a mixer
WITH_SERVER = (*ATTACKABLE, "mixing")  # with a server that can use a robust aggregation rule in place of the mean
# With a server that draws devices by `fedavg.draw_clients`.
SAMPLING = (*WITH_SERVER, "client_selection", "deadline", "over_selection")
# The settings of each feature in `fedavg.ServerOptions`.
_SERVER_FEATURES = (
    ("participation",),
    ("compressor",),
    ("server_optimizer", "server_learning_rate", "server_epsilon"),
    ("update_clipping_norm", "client_epsilon"),
)
# For `AlgorithmEntry.refuses`, if a round has other passes over examples than those that the simulated time counts.
UNTIMED = {"clock": "the simulated time does not count its further passes"}

# Properties that an algorithm can declare.
TRAITS = {
    "variant": "`build_fedavg` makes the algorithm, and applies the settings in `AlgorithmEntry.supplied`.",
    "pooled": "It runs on the pooled data of all devices, as one device.",
    "labels": "Devices label the whole reference set in every round, and add as many of these examples to each "
    "minibatch as it has private ones.",
    "soft_labels": "Devices label reference examples with their soft decisions, and so need the reference set.",
    "reference_at_server": "Only the server uses the reference set, so devices do not receive it.",
    "reference_labels": "It learns from `Problem.reference_labels`, which its runs and their reports then say.",
    "server_first": "A round begins when the server sends its models.",
    "asynchronous": "Simulated time decides what is learned, so a run has exactly one hardware profile.",
    "teaches_first": "Devices compute and exchange their predictions before their local steps.",
    "digests": "After the exchange, devices make one pass over the round's reference examples, apart from their steps.",
    "new_inputs": "Each round has new reference inputs, so a mixer carries no compression errors to the next round.",
    "exact_mean": "All devices need the same mean, so the default mixer `average` stands for `tree`, or for `server` "
    "if devices can miss a round.",
    "method": "The algorithm is a function of flat arrays; see `ddjax.method`.",
    "protocol": "The algorithm counts its messages where it sends them; see `ddjax.protocol`.",
    "staged": "The simulated time follows the operations in the trace of its protocol.",
    "mean_model": "If the devices have one architecture, their mean model is scored, and studies measure it.",
    "reads_inboxes": "It may keep each message that a device receives, so a dense matrix states its largest degree.",
    "server_on_features": "The inputs of the server's model are the features of the devices' models.",
    "server_predicts": "All scores are those of the model that the setting `server_model` names.",
    "penalizes": "The algorithm transforms gradients, so `weight_decay` is a part of them, not of the optimizer.",
    "corrects_drift": "A gradient tracker accumulates what the mixer returns, so CHOCO needs a smaller step.",
    "global_momentum": "Momentum repeats the moves of the mixer, so CHOCO needs a much smaller step.",
    "head": "The last layer of a model has a role of its own, so a run prints the parameters of this layer.",
    "personal": "Each device keeps a personalized model, which is not meant for other devices. If the algorithm offers "
    "`parameters`, they are those of a complete global model, in the field `common` of the state.",
}


class DataSize(NamedTuple):
    """The number of `classes` of a dataset, which is 0 if its targets are no class labels."""

    classes: int


class MethodSize(NamedTuple):
    """The `variance` ω of an unbiased compressor, which is otherwise 0, and the mean `examples` of a device."""

    variance: float
    examples: float


class Preference(NamedTuple):
    """An algorithm's default for a setting that the user has not given.

    Attributes:
      value: the value, or a function `(settings, DataSize)` that returns it, or `None` for the usual default.
      reason: why the usual default does not suit; a run prints it after the word "because".
    """

    value: Any
    reason: str


def default_server_learning_rate(settings: Any) -> float:
    """Return the default learning rate for the optimizer that `--server_optimizer` selects."""
    return 1.0 if settings.server_optimizer in ("sgd", "momentum", "nesterov") else 0.01


@dataclasses.dataclass(frozen=True)
class AlgorithmEntry(ConfiguredEntry):
    """Registry entry that says how to build an algorithm, which settings it accepts, and what it sends.

    `build` is `(population, **settings) → Algorithm`, or `(population, mixer, **settings) → Algorithm` if the algorithm
    has a mixer.

    Attributes:
      mixes: quantity that the mixer receives: `parameters`, `logits` or `soft_decisions`; empty if there is no mixer.
      weights: `(mixer, settings) → str`, which returns a key of `networks.checks.STOCHASTIC`. The key says how the
        mixing matrix must be normalized; for example, `row` means that each row sums to 1.
      fixed: mapping from the names of settings to the values that this algorithm prescribes. For example, the algorithm
        `choco` prescribes the setting `mixing`.
      contents: for each kind of message, a phrase that says what the message contains; ddjax prints the phrase when it
        describes a run. The mixer's messages have the kind `value`; by default, their phrase names the quantity in
        `mixes`. In a phrase, `{batch}` stands for the number of reference examples per round, `{reference}` for the
        size of the reference set, `{outputs}` for the number of classes, `{decisions}` for words such as
        `soft decisions of 10 classes`, and `{logits}` for words such as `logits of 10 classes`. In regression, the last
        two stand for `predictions`.
      measure: function in `theory.convergence` that computes convergence diagnostics (`Quantities`) from the
        algorithm's state; `None` if the algorithm has no such function.
      parameter_mixer: name of the argument of `build` that takes a second mixer, for parameters; empty if there is no
        such argument. The second mixer is passed if the setting `parameters_every` is not 0. A second mixer is needed
        because mixers have different defaults for parameters and soft decisions.
      sends: quantity that passes through `Population.heard`, where Byzantine devices can corrupt it: `parameters`,
        `logits` or `soft_decisions`; empty if there is none.
      offers: what a new device that joins after the last round receives from the trained devices: `parameters`,
        `soft_decisions` or `nothing`; empty if the algorithm does not support new devices. The default is `mixes` or
        `sends`, with `logits` replaced by `soft_decisions`.
      traits: further properties of the algorithm, as a set of keys of `TRAITS`.
      refuses: settings that the algorithm rejects, each with the reason. In the error message, the reason is printed
        after the word "because".
      defaults: mapping from the names of settings to this algorithm's own default values. A default applies if the
        setting is 0 or empty. Each default is a value, or a function of the settings that returns the value.
      family: heading under which the help lists the algorithm; by default, derived from `offers`.
      title: name of the algorithm in papers, such as `FedAvg`, for tables and figures; by default, `name`.
      recommended: mapping from the names of settings to the values that the algorithm's authors recommend. The flag
        `--recommended` applies these values. Built-in entries have those of the paper's main experiment, without what
        depends on the task: the batch size, and the learning rate of plain SGD. As in `defaults`, a value may be a
        function of the settings. A dictionary with the keys `first_suitable` and `with_augment` lists consensus rules,
        the best first, for runs without and with augmentation.
      prefers: mapping from the names of settings to the `Preference` that applies unless the user or
        `--recommended` gives a value. The value is part of the run's name in a sweep.
      formulas: as `defaults`, but each is a `Preference` whose value is a function `(settings, MethodSize)`.
      warnings: functions `(Experiment) → str`, each of which says why the run's settings handicap the algorithm, or
        returns an empty string.
      reference_flops: cost of the algorithm for the simulated time, as `(settings, forward, backward) → (before,
        after)`. It gets the FLOPs of a device's two passes over one example, and returns those that the device spends
        on each reference example before and after the exchange. By default, reference examples are part of each step.
      choco_step_size: `(contraction, estimate) → γ`, the default of that setting if the algorithm itself takes it. It
        gets the compressor's `δ`, and a function from a set of `traits` to the step size of CHOCO-Gossip.
      specialize: `(entry, settings) → entry`, for an algorithm whose settings depend on its parameters.
    """

    mixes: str = ""
    weights: Callable[[Mixer | None, Any], str] = lambda mixer, settings: mixer.weights if mixer else "links"
    fixed: Mapping[str, Any] = dataclasses.field(default_factory=dict)
    contents: Mapping[str, str] = dataclasses.field(default_factory=dict)
    measure: Callable | None = None
    parameter_mixer: str = ""
    sends: str = ""
    offers: str = None  # type: ignore[assignment]  # replaced at once
    traits: Set[str] = frozenset()
    refuses: Mapping[str, str] = dataclasses.field(default_factory=dict)
    defaults: Mapping[str, Any] = dataclasses.field(default_factory=dict)
    family: str = ""
    title: str = ""
    recommended: Mapping[str, Any] = dataclasses.field(default_factory=dict)
    warnings: tuple[Callable[[Any], str], ...] = ()
    prefers: Mapping[str, Preference] = dataclasses.field(default_factory=dict, kw_only=True)
    formulas: Mapping[str, Preference] = dataclasses.field(default_factory=dict, kw_only=True)
    reference_flops: Callable[[Any, Any, Any], tuple[Any, Any]] | None = dataclasses.field(default=None, kw_only=True)
    choco_step_size: Callable[[float, Callable], float] | None = dataclasses.field(default=None, kw_only=True)
    specialize: Callable[[AlgorithmEntry, Any], AlgorithmEntry] | None = dataclasses.field(default=None, kw_only=True)

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.offers is None:
            object.__setattr__(self, "offers", (self.mixes or self.sends).replace("logits", "soft_decisions"))
        if not self.family:
            families = {"soft_decisions": "soft decisions", "parameters": "parameters over a graph"}
            object.__setattr__(self, "family", families.get(self.offers, "others"))

    @property
    def names(self) -> tuple[str, ...]:
        """Names of all settings that this algorithm uses.

        They include `personal_steps` if the devices train on their own examples.
        """
        names = (*with_link_rates(super().names), *self.supplied)
        return names if "pooled" in self.traits or "learning_rate" not in names else (*names, "personal_steps")

    @property
    def supplied(self) -> tuple[str, ...]:
        """Names of the settings that reach `build_fedavg` directly, because the entry does not list them."""
        features = _SERVER_FEATURES if "variant" in self.traits else ()
        # In `uses`, the participation stands for devices that drop out, which a server's sampling replaces.
        listed = {*self.taken, *self.refuses} | ({*self.uses} - {"participation"})
        return tuple(name for names in features if listed.isdisjoint(names) for name in names)

    @property
    def samples_clients(self) -> bool:
        """Whether the algorithm itself draws the devices of a round, according to the setting `participation`."""
        return "participation" in (*self.taken, *self.supplied)

    @property
    def averages(self) -> bool:
        """Whether the devices average all their parameters, so that their models approach a consensus."""
        return self.offers == "parameters" and not self.traits & {"personal", "pooled"}

    def named(self, name: str, **fixed: Any) -> AlgorithmEntry:
        """Return a copy of this registry entry with the name `name`, in which the settings in `fixed` are preset."""
        return dataclasses.replace(self, name=name, fixed=fixed, title="", recommended={}, warnings=())


# Entries of algorithms that train, and then mix the parameters of all devices.
AVERAGING = partial(AlgorithmEntry, uses=(*TRAINING, *MIXING), mixes="parameters", measure=measure_averaging)


class _Algorithms(Registry[AlgorithmEntry]):
    def usage(self) -> str:
        """List the algorithms for a help text, grouped under the heading in their attribute `family`."""
        families: dict[str, list[str]] = {}
        for entry in self.summarize():
            families.setdefault(entry.family, []).append(entry.usage)
        order = sorted(families, key=lambda family: (family == "others", family != "soft decisions", family))
        return "; ".join(f"{', '.join(families[family])} ({family})" for family in order)


ALGORITHMS: Registry[AlgorithmEntry] = _Algorithms("algorithm")
CONSENSUS: Registry[ConfiguredEntry] = Registry("consensus")
DETECTORS: Registry[ConfiguredEntry] = Registry("detector")
