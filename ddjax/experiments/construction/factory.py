"""Construction of the components of an experiment from its settings: graph, devices, mixers and algorithm."""

import functools
import math
from collections.abc import Callable, Mapping
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from ddjax import schedules
from ddjax.algorithms import ALGORITHMS
from ddjax.algorithms.fedavg import ServerOptions, find_server_options
from ddjax.backend.eager import abstract_key
from ddjax.backend.memo import ObjectKey, compute_once
from ddjax.backend.mistakes import locate_function
from ddjax.calls import read_signature
from ddjax.data.labels import NEXT_TOKEN
from ddjax.errors import InputError
from ddjax.experiments.construction import servers
from ddjax.experiments.construction.byzantine import ALL_HONEST, ThreatModel, draw_byzantine_devices
from ddjax.experiments.construction.customization import Architecture, Customization
from ddjax.experiments.construction.inputs import DeviceGroup
from ddjax.experiments.construction.learning_rates import SGD_RATE
from ddjax.learning import (
    CLASSIFICATION,
    Group,
    Population,
    choose_chunk_size,
    infer_task,
    supervised_learner,
    with_augmentation,
    with_proxy,
    with_sharpness_awareness,
)
from ddjax.learning.draws import count_from_fraction
from ddjax.learning.features import feature_width
from ddjax.learning.layers import mark_last_layer
from ddjax.learning.objective import DistillationWeight, scale_step_size, warm_up_weight
from ddjax.learning.optimizer_kinds import measure_sgd
from ddjax.learning.optimizers import (
    OPTIMIZERS,
    CountsRounds,
    build_optimizer,
    build_server_optimizer,
    default_weight_decay,
    find_sgd_momentum,
    has_own_learning_rate,
    infer_learning_rate,
)
from ddjax.learning.own_loss import with_scores
from ddjax.learning.parameter_trees import ParameterTree, with_parameter_tree
from ddjax.learning.tasks import Task
from ddjax.learning.weights import find_unmatched_weights, with_some_weights
from ddjax.learning.wrappers import with_full_batches, with_gradient_noise, with_penalty
from ddjax.mixing import COMPRESSORS, MIXERS, Compressor
from ddjax.mixing.base import mix_in_full_precision
from ddjax.mixing.compression import apply_per_position, require_contraction
from ddjax.mixing.delayed import delayed
from ddjax.mixing.encoded import encoded
from ddjax.mixing.per_layer import unwrap_layers
from ddjax.mixing.registry import FAULTS
from ddjax.models import by_name, micro_batch_for
from ddjax.models.build import Constructor
from ddjax.models.views import WHOLE_INPUT, FeatureView
from ddjax.networks import TOPOLOGIES, Faulty, Request, Topology
from ddjax.networks.faults import draw_rates
from ddjax.networks.topology import build_idle_ring, build_requested_topology, count_listed_links, state_largest_degree
from ddjax.settings.fields import Role
from ddjax.settings.parameters import list_arguments, setting_fields
from ddjax.settings.record import DEFAULTS, ObjectiveSettings, Record
from ddjax.settings.settings import select_fields
from ddjax.settings.usage import entry_parameters, is_timed, select_entry
from ddjax.simulation.device_sample import DeviceSample, check_sample_size
from ddjax.simulation.evaluation import average_model
from ddjax.simulation.selection import SELECTIONS, with_client_selection
from ddjax.types import Algorithm, Learner, Mixer, Problem, working_dtype

Hyperparameters = Mapping[str, Any]
OPTIONAL = select_fields(lambda field: field.is_omitted_at_zero).keys()
_BUILT: dict[str, Any] = select_fields(lambda field: field.registry if field.is_built else None)
L2_PENALTY = "L2 penalty"  # key of the weight decay among the hyperparameters if it is a part of the loss
_PROBED_ROUNDS = 4096  # at most, in the search for the end of a warm-up


class NotAVariantError(InputError):
    """An entry has the trait `variant`, but its function does not return what `build_fedavg` makes."""


def collect_hyperparameters(settings: Record) -> dict[str, Any]:
    """Return name → value for the hyperparameters, the settings that can change without a new compilation."""
    names = [name for name, field in setting_fields(settings).items() if field.role is Role.HYPERPARAMETER]
    values = {name: getattr(settings, name) for name in names if name not in OPTIONAL or getattr(settings, name)}
    # The rules that choose these step sizes inspect a population and a mixer, which must be built first.
    values["learning_rate"] = settings.learning_rate or SGD_RATE
    if "choco_step_size" in settings.used:
        values["choco_step_size"] = settings.choco_step_size or 1.0
    if "temperature" not in {*settings.used, *settings.entry.fixed}:  # it is accepted, and an audit would read it
        values["temperature"] = 1.0
    penalizes = isinstance(settings, ObjectiveSettings) or "penalizes" in settings.entry.traits
    is_decoupled = "optimizer" in settings.used and default_weight_decay(settings.optimizer)
    if settings.weight_decay and penalizes and not is_decoupled:
        values[L2_PENALTY] = values.pop("weight_decay")
    if settings.byzantine or settings.eval_devices:
        values["seed"] = settings.seed  # which determines the Byzantine devices and the evaluated ones
    return values


def _exchanges_parameters(settings: Record) -> bool:
    """Return whether the run exchanges model parameters through a second mixer, besides its main messages."""
    return bool(settings.entry.parameter_mixer and settings.parameters_every)


def _build_compressor(spec: str) -> Compressor | None:
    """Build the compressor that `spec` names; return `None` if `spec` is empty."""
    return COMPRESSORS.parse(spec).build() if spec else None


def build_mixer(mixes: str, settings: Record, values: Hyperparameters) -> Mixer | None:
    """Build the mixer; `mixes` says what is mixed, such as `parameters`. Return `None` if `mixes` is empty."""
    return _build_mixer(mixes, settings.mixing, settings.compressor, settings, values) if mixes else None


def _build_mixer(
    mixes: str, mixing: str, compressor: str, settings: Record, values: Hyperparameters, width: int = 0, links: int = 0
) -> Mixer:
    """Build a mixer.

    `width` is the number of outputs at one position, if the devices send several positions. `links` is the result of
    `count_listed_links`.
    """
    choice = MIXERS.parse(mixing)
    codec = _build_compressor(compressor)
    if codec and mixes != "parameters":
        codec = apply_per_position(unwrap_layers(codec), width)
    # Each built-in mixer that takes a compressor has error feedback.
    is_renewed = mixes != "parameters" and "new_inputs" in ALGORITHMS.parse(settings.algorithm).entry.traits
    checked = codec if is_renewed or not MIXERS.is_builtin(choice.entry.name) else require_contraction(codec)
    arguments = {
        parameter: checked if name == "compressor" else _look_up(name, settings, values)
        for parameter, name in list_arguments(select_entry(mixing, MIXERS)).items()
    }
    if choice.entry.takes_links:
        arguments["links"] = links
    inner = mix_in_full_precision(choice.build(**arguments))
    if codec and "compressor" not in choice.entry.settings.values():
        inner = encoded(inner, codec)
    return delayed(inner, settings.message_delay) if settings.message_delay else inner


def _look_up(name: str, settings: Record, values: Hyperparameters) -> Any:
    """Return the value of a setting; a hyperparameter is not read from `settings`, so that programs can be shared."""
    return values[name] if name in values else getattr(settings, name)


def build_run_topology(settings: Record, mixer: Mixer | None) -> Topology:
    """Build the graph with a mixing matrix that suits the algorithm and its mixer."""
    # An algorithm without neighbours ignores these settings, so they must not raise errors.
    spec = settings.topology if "topology" in settings.used else "ring"
    weights = settings.mixing_weights if "mixing_weights" in settings.used else ""
    stochastic = settings.entry.weights(mixer, settings)
    product = settings.mixing_product
    if mixer and "by_link" in mixer.traits and not TOPOLOGIES.parse(spec).entry.whole:
        product = product or "gather"
    if "topology" in settings.used or weights:
        request = Request(settings.devices, weights, settings.seed, stochastic, product)
        build = functools.partial(build_requested_topology, spec, request)
    else:
        build = functools.partial(build_idle_ring, settings.devices, stochastic, product)
    built = compute_once((build.func, build.args), build)
    if "reads_inboxes" in settings.entry.traits:
        built = state_largest_degree(built)
    faults = {*FAULTS, "link_rates"}
    if settings.entry.samples_clients:
        faults.remove("participation")
    if all(getattr(settings, name) == DEFAULTS[name] for name in faults):
        return built

    def rates(name: str) -> Any:
        parameters = _parse_number_pair(settings, name, "A:B, two positive numbers as in 0.5:0.5")
        return parameters and draw_rates(built.network, *parameters, settings.seed, by_link=name == "link_rates")

    faulty = Faulty(
        built.network,
        settings.message_loss,
        _parse_number_pair(settings, "churn", "ON:OFF, two numbers of rounds as in 60:20"),
        settings.participation if "participation" in faults else 1.0,
        by_sender=stochastic == "column",
        training_rates=rates("training_rates"),
        link_rates=rates("link_rates"),
    )
    return built._replace(network=faulty)


def _parse_number_pair(settings: Record, name: str, form: str) -> tuple[float, float] | None:
    """Parse a setting of two numbers, as in `60:20`; raise `InputError` for any other text."""
    if not (text := getattr(settings, name)):
        return None
    try:
        first, second = map(float, text.split(":"))
        return first, second
    except ValueError:
        raise InputError(f"{name} must be {form}, got {text!r}") from None


def black_pixel(facts: Mapping[str, Any]) -> float:
    """Return the value of a black pixel after input scaling; `facts` is the metadata of the problem."""
    scaling = facts["standardized"]["inputs"]
    return -scaling["offset"] / scaling["scale"] if scaling["how"] == "whole" else 0.0


def _build_model(
    settings: Record, problem: Problem, outputs: int, architecture: Architecture, custom: Customization
) -> Constructor:
    tokens = jnp.issubdtype(problem.x.dtype, jnp.integer)
    options = {
        "activation": settings.activation,
        "convolution": settings.convolution,
        "adapters": settings.adapters,
        "next_token": settings.task == NEXT_TOKEN,
    }
    return custom.build_model(architecture, problem.x.shape[1:], outputs, tokens, options)


def build_models(
    settings: Record, problem: Problem, outputs: int, groups: list[DeviceGroup]
) -> dict[Architecture, Constructor]:
    """Build the constructor of each architecture that the devices have, including those of a proxy and a server."""
    architectures = [(name, group.view) for group in groups for name in (group.model, settings.proxy) if name]
    if settings.server_model and "server_on_features" not in settings.entry.traits:
        architectures.append((settings.server_model, WHOLE_INPUT))
    if settings.second_model:
        architectures.append((settings.second_model, groups[0].view))
    return {key: _build_model(settings, problem, outputs, key, groups[0].customization) for key in architectures}


def describe_models(settings: Record, problem: Problem, outputs: int, groups: list[DeviceGroup]) -> list[str]:
    """Return notes on how the user's JAX models are called, such as which flag selects their mode."""
    models = build_models(settings, problem, outputs, groups)
    return [*dict.fromkeys(f"{name} {note}" for (name, _), model in models.items() for note in model.notes)]


def build_population(
    settings: Record,
    problem: Problem,
    outputs: int,
    groups: list[DeviceGroup],
    values: Hyperparameters,
    senders: ThreatModel = ALL_HONEST,
    black: float = 0.0,
    server: ServerOptions | None = None,
) -> Population:
    """Build all devices, with models that fit the shapes of the problem's inputs.

    `black` is the pixel value with which data augmentation pads images (see `black_pixel`).
    """
    custom = groups[0].customization
    task = custom.adapt_task(infer_task(problem.y))
    # One device that holds all data sees as many examples per round as all devices together.
    pooled = settings.devices if "pooled" in settings.entry.traits else 1
    phase = pooled * settings.batch_size, settings.local_steps, settings.local_epochs
    steps = Population((), *phase).steps_per_round(problem.private_indices.shape[1])
    optimizer, limit_step_sizes = _build_local_optimizer(settings, values, steps)
    weight = DistillationWeight(values["distillation_weight"])
    if "distillation_warmup" in values:
        weight = weight._replace(factors=functools.partial(warm_up_weight, steps, values["distillation_warmup"]))
    if "polyak_limit" in values:
        weight = weight._replace(step_sizes=limit_step_sizes)
    distills = "reference_batch_size" in settings.used
    # All runs that share a program build with the same object as their settings (see `Blueprint`).
    architectures = ObjectKey(settings), tuple(groups)

    @functools.cache  # algorithms recognize equal architectures by their identical learners
    def build_learner(name: str, view: FeatureView) -> Learner:
        learner = supervised_learner(
            _build_model(settings, problem, outputs, (name, view), custom),
            with_parameter_tree(optimizer, dict(custom.trees).get(("optimizer", (name, view)))),
            task=task,
            distillation_weight=weight,
            divergence=task.divergence(settings.divergence),
            temperature=values["temperature"],
            logit_adjustment=settings.logit_adjustment,
            micro_batch=settings.micro_batch or micro_batch_for(name, settings.convolution),
            protected="epsilon" in settings.used,
        )
        learner = _wrap_learner(learner, settings, custom, values, pooled, black)
        return with_some_weights(learner, values["weights"][name]) if name in values.get("weights", ()) else learner

    def build_group(group: DeviceGroup) -> Group:
        learner = build_learner(group.model, group.view)
        if settings.proxy:
            learner = with_proxy(learner, build_learner(settings.proxy, group.view))
        choose = functools.partial(choose_chunk_size, group.model, learner, distills)
        chunk = settings.device_chunk or compute_once((architectures, group.model, group.view), choose)
        return Group(learner, group.size, chunk)

    receiver = _build_server_receiver(settings, senders)
    members = tuple(build_group(group) for group in groups)
    sequential = custom.sequential and not settings.device_chunk
    minibatch_bytes = 0
    if not (settings.device_chunk or distills):  # a larger chunk shares more of its work on the reference minibatch
        minibatch_bytes = pooled * settings.batch_size * math.prod(problem.x.shape[1:]) * problem.x.dtype.itemsize
    return Population(
        members,
        *phase,
        receiver,
        server_options=server,
        uniform_start=custom.uniform_start,
        sequential=sequential,
        _minibatch_bytes=minibatch_bytes,
        _epoch_width=custom.epoch_width,
        _shared_shapes=(members, compute_once(architectures, dict)),
    )


def _build_local_optimizer(
    settings: Record, values: Hyperparameters, steps: int
) -> tuple[optax.GradientTransformation, Callable[[Any], jax.Array]]:
    """Build the devices' optimizer, and the step sizes that `polyak_limit` assumes; a round has `steps` steps."""
    if settings.rounds * steps >= 2**31:
        raise InputError(
            f"{settings.rounds} rounds of {steps} steps exceed the largest step count, 2^31 - 1; run fewer rounds"
        )
    learning_rates = _build_step_sizes(settings, "learning_rate", values["learning_rate"], steps)
    optimizer = build_optimizer(settings.optimizer, learning_rates, values.get("weight_decay"))
    has_own_rate = has_own_learning_rate(settings.optimizer)
    if not has_own_rate and not schedules.is_complete_schedule(settings.learning_rate_schedule):
        optimizer = CountsRounds(optimizer.init, optimizer.update)

    def find_limit_step_size(count: Any) -> jax.Array:
        if (momentum := find_sgd_momentum(settings.optimizer)) is None:
            return scale_step_size(*measure_sgd(optimizer, count), values["polyak_limit"])
        return scale_step_size(learning_rates(count), momentum, values["polyak_limit"])

    return optimizer, find_limit_step_size


def _wrap_learner(
    learner: Learner, settings: Record, custom: Customization, values: Hyperparameters, pooled: int, black: float
) -> Learner:
    """Add the run's scores, regularization and augmentation to a learner that stands for `pooled` devices."""
    if custom.has_full_batches:
        learner = with_full_batches(learner)
    if custom.scores:
        shape = None if custom.has_other_outputs else custom.shape
        learner = with_scores(learner, custom.scores, shape)
    if L2_PENALTY in values or "nonconvex_penalty" in values:
        learner = with_penalty(learner, values.get(L2_PENALTY), values.get("nonconvex_penalty"))
    if "sam_radius" in values:
        learner = with_sharpness_awareness(learner, values["sam_radius"])
    if "gradient_noise" in values:
        learner = with_gradient_noise(learner, values["gradient_noise"] / pooled)
    return with_augmentation(learner, settings.augment, black) if settings.augment else learner


def _build_server_receiver(settings: Record, senders: ThreatModel) -> Callable[..., Any]:
    """Build `Population.heard`, which applies the attack and the robust aggregation rule to a server's messages."""
    spec = settings.mixing
    mixing = MIXERS.parse(spec)
    rule = mixing.entry.rule(*mixing.arguments) if mixing.entry.rule and "mixing" in settings.used else None
    num_clients = count_from_fraction(settings.participation, settings.devices)
    fewest = mixing.entry.fewest(*mixing.arguments)
    if rule and settings.entry.sends and not settings.entry.mixes and num_clients < fewest:
        raise InputError(f"--mixing={spec} needs at least {fewest} devices in a round, but got {num_clients}")
    return senders.heard(settings.entry.sends == "soft_decisions", rule)


def match_weights(
    settings: Record,
    problem: Problem,
    model: Constructor,
    task: Task,
    name: str,
    weights: Mapping[str, Any],
    keeps_head: bool,
) -> tuple[dict[str, Any], dict[str, list[str]]]:
    """Match loaded weights with the parameters of the model `name`.

    Unless `keeps_head` is true, the last layer is initialized randomly.

    Returns:
      The weights that the model uses, and its entry in the metadata: the parameters that are initialized at `random`,
      and the `unused` weights.

    Raises:
      InputError: the weights do not fit the model.
    """
    learner = supervised_learner(model, optax.identity(), task=task)
    names = by_name(jax.eval_shape(learner.init, abstract_key()).params)
    if names.keys().isdisjoint(weights):  # Orbax restores each variable of NNX as a dictionary with the key `value`
        weights = {key.removesuffix(".value"): array for key, array in weights.items()}
    if not keeps_head:
        last = by_name(mark_last_layer(learner, problem))
        if all(last.values()):
            raise InputError(f"--weights={settings.weights} is for other classes, and {name} has a single layer")
        weights = {key: array for key, array in weights.items() if not last.get(key)}
    try:
        random, unused = find_unmatched_weights(learner, weights, problem)
    except InputError as error:
        raise InputError(f"--weights={settings.weights} does not fit {name}: {error}") from None
    used = {key: array for key, array in weights.items() if key not in {*random, *unused}}
    return used, {"random": random, "unused": unused}


def build_algorithm(
    settings: Record,
    problem: Problem,
    outputs: int,
    groups: list[DeviceGroup],
    values: Hyperparameters,
    black: float = 0.0,
) -> Algorithm:
    """Build the devices and their mixers, and then the algorithm."""
    entry = settings.entry
    senders = draw_byzantine_devices(settings, values.get("seed"))
    server_tree = dict(groups[0].customization.trees).get(("server_optimizer", (groups[0].model, groups[0].view)))
    options = _supply_server_options(settings, values, server_tree)
    devices = build_population(settings, problem, outputs, groups, values, senders, black, options)
    steps = devices.steps_per_round(problem.private_indices.shape[1])
    arguments = _factory_arguments(settings, problem, values, steps, server_tree)
    if "protocol" in entry.traits and settings.server_model:
        central = [groups[0]._replace(model=settings.server_model, size=1, view=WHOLE_INPUT)]
        inputs = _replace_by_features(problem, devices) if "server_on_features" in entry.traits else problem
        arguments["_server"] = build_population(settings, inputs, outputs, central, values, black=black)
    if "protocol" in entry.traits and settings.second_model:
        if len({group.view for group in groups}) > 1:
            raise InputError("second models need devices with the same inputs; leave out feature views and encoders")
        second_group = groups[0]._replace(model=settings.second_model, size=devices.size)
        arguments["_second"] = build_population(settings, problem, outputs, [second_group], values, black=black)
    mixers = {}
    links = count_listed_links(problem.network)
    if _exchanges_parameters(settings):
        second_values = {**values, "choco_step_size": values["parameter_choco_step_size"]}
        specs = settings.parameter_mixing, settings.parameter_compressor
        second = _build_mixer("parameters", *specs, settings, second_values, links=links)
        mixers["parameters"] = second
        arguments[entry.parameter_mixer] = senders.through(second)
    first = None
    if entry.mixes:
        width = devices.groups[0].learner.task.width
        first = _build_mixer(entry.mixes, settings.mixing, settings.compressor, settings, values, width, links)
    decisions = entry.mixes == "soft_decisions" and infer_task(problem.y) is CLASSIFICATION
    if first and "compressed" in first.traits and devices.groups[0].learner.starts:
        raise InputError("with device_starts, messages can be compressed only by --mixing=choco or by a method")
    positional: list[Any] = [devices]
    if first:
        mixers[entry.mixes] = first
        positional.append(senders.through(first, decisions))
    choice = ALGORITHMS.parse(settings.algorithm)._replace(entry=entry)
    _check_arguments(choice.entry.build, *positional, *choice.arguments, **arguments)
    built = choice.build(*positional, **arguments)
    for supplied, applied, default in zip(options, find_server_options(built), ServerOptions(), strict=True):
        if supplied not in (applied, default):
            raise NotAVariantError(f"{entry.name} does not apply the settings that build_fedavg gets from a run")
    if is_timed(entry, settings) and "asynchronous" not in entry.traits:
        built = servers.add_deadline(built, devices, settings)
    if rule := SELECTIONS.parse(settings.client_selection).build():
        built = with_client_selection(built, rule, servers.drawn_fraction(settings))
    evaluated: dict[str, Any] = {"population": devices, "scored": senders.honest}
    evaluated["disagreement_sample"] = groups[0].customization.disagreement_sample
    sample_size = groups[0].customization.eval_devices
    if sample_size == 1:
        raise InputError("--eval_devices=1 would have no sampling error; evaluate at least 2 devices")
    if 0 < sample_size < devices.size:
        check_sample_size(sample_size, [group.size for group in devices.groups])
        evaluated["device_sample"] = DeviceSample(sample_size, values["seed"])
    may_average = "mean_model" in entry.traits or _exchanges_parameters(settings)
    if entry.averages or (may_average and len(groups) == 1 and not settings.proxy):
        evaluated["average"] = functools.partial(average_model, devices, senders.honest)
    return built._replace(extras={**built.extras, **evaluated}, mixers=mixers)


def _replace_by_features(problem: Problem, devices: Population) -> Problem:
    """Return the shapes of a problem whose inputs are the features of the devices' models."""
    widths = {feature_width(group.learner, problem, 'server_inputs="features"') for group in devices.groups}
    if len(widths) > 1:
        raise InputError(f"the server's model needs features of one width, but the devices have {sorted(widths)}")
    features: Any = jax.ShapeDtypeStruct((len(problem.x), *widths), working_dtype())
    return problem._replace(x=features)


def _build_step_sizes(settings: Record, name: str, initial: Any, steps: int = 1) -> optax.Schedule:
    """Build the schedule of `learning_rate` or `consensus_step_size`, as a function of a count of steps.

    A round has `steps` steps. The schedules of ddjax change once per round, and those of Optax in every step.
    """
    spec = getattr(settings, f"{name}_schedule")
    schedule = schedules.build_schedule(spec).step_sizes(initial, settings.rounds)
    warmup = settings.learning_rate_warmup if name == "learning_rate" else 0
    if schedules.is_complete_schedule(spec):
        return schedules.with_warmup(schedule, warmup * steps)
    return lambda count: schedules.with_warmup(schedule, warmup)(count // steps if steps > 1 else count)


def _factory_arguments(
    settings: Record, problem: Problem, values: Hyperparameters, steps: int, server_tree: ParameterTree | None
) -> dict[str, Any]:
    """Return the keyword arguments of the algorithm's factory that come from settings; a round has `steps` steps."""
    arguments: dict[str, Any] = {}
    for parameter, name in entry_parameters(settings.entry, settings).items():
        value = _look_up(name, settings, values)
        if name == "reference_batch_size":
            value = min(value or math.inf, problem.reference.shape[0])
        elif name == "compressor":
            value = _build_compressor(value)
        elif name == "learning_rate":
            value = _schedule_rates_by_round(settings, value, steps)
        elif name == "consensus_step_size":
            value = _build_step_sizes(settings, name, value)
        elif name == "participation" and settings.entry.samples_clients:
            value = servers.drawn_fraction(settings)
        elif name == "update_clipping_norm" and parameter == "aggregate":
            value = servers.build_clipping(settings)
        elif name in _BUILT:
            value = _BUILT[name].parse(value).build()
        elif name == "server_optimizer":
            value = build_configured_server_optimizer(settings, values, server_tree)
        if value is not None or parameter != "aggregate":  # a user's entry may reuse the settings of `fedavg`
            arguments[parameter] = value
    return arguments


def _schedule_rates_by_round(settings: Record, initial: Any, steps: int) -> optax.Schedule:
    """Return the learning rate with which the devices' optimizer begins each round; a round has `steps` steps."""
    if has_own_learning_rate(settings.optimizer):
        by_step = infer_learning_rate(OPTIMIZERS.parse(settings.optimizer).build(initial))
    elif schedules.is_complete_schedule(settings.learning_rate_schedule):
        by_step = _build_step_sizes(settings, "learning_rate", initial, steps)
    else:
        return _build_step_sizes(settings, "learning_rate", initial)
    return lambda round: by_step(round * steps)


def find_end_of_warmup(settings: Record, steps: int) -> int:
    """Return the first step with the run's largest learning rate; a round has `steps` steps."""
    rounds = np.unique(np.linspace(0, settings.rounds, _PROBED_ROUNDS).astype(np.int32))
    try:
        rates = jax.vmap(_schedule_rates_by_round(settings, settings.learning_rate or 1.0, steps))(rounds)
    except ValueError, TypeError:  # the optimizer needs the model's parameters, as one with masks does
        return 0
    return int(rounds[np.argmax(rates)]) * steps


def build_configured_server_optimizer(
    settings: Record, values: Hyperparameters, tree: ParameterTree | None = None
) -> optax.GradientTransformation | None:
    """Build the optimizer that `server_optimizer` names, for parameters in `tree`; `None` if the setting is empty."""
    if not settings.server_optimizer:
        return None
    numbers = values["server_learning_rate"], values["momentum"], values["server_epsilon"]
    return with_parameter_tree(build_server_optimizer(settings.server_optimizer, *numbers), tree)


def _supply_server_options(
    settings: Record, values: Hyperparameters, server_tree: ParameterTree | None
) -> ServerOptions:
    """Build the features that `build_fedavg` applies although the algorithm's function has no parameters for them."""
    settings, names = settings, settings.entry.supplied
    return ServerOptions(
        servers.drawn_fraction(settings) if "participation" in names else 1.0,
        _build_compressor(settings.compressor) if "compressor" in names else None,
        build_configured_server_optimizer(settings, values, server_tree) if "server_optimizer" in names else None,
        servers.build_clipping(settings) if "update_clipping_norm" in names else None,
    )


def _check_arguments(function: Callable, /, *arguments: Any, **keywords: Any) -> None:
    """Raise `InputError` if the function of an algorithm does not take the arguments that its entry gives it."""
    try:
        read_signature(function, follow_wrapped=False).bind(*arguments, **keywords)
    except TypeError as error:
        raise InputError(
            f"{locate_function(function)}: {error}; after the population, the function must take the keys of the "
            f"dictionary `settings` in its registry entry, which are: {', '.join(keywords) or 'none'}"
        ) from None
