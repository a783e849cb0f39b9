"""Build the experiment that settings describe."""

import contextlib
import dataclasses
import functools
import secrets
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple, cast

import jax
import numpy as np

from ddjax import data
from ddjax.algorithms import ALGORITHMS
from ddjax.backend import host, sharding, strategies
from ddjax.backend.eager import abstract_key
from ddjax.backend.memo import end_handover, hand_over_results, is_sharing
from ddjax.backend.processes import broadcast_from_first_process
from ddjax.backend.unstable import open_program
from ddjax.data.owners import place_owners
from ddjax.data.preprocessing.pretrained import list_encoders
from ddjax.errors import DivergedError, InputError
from ddjax.experiments.construction import (
    assumptions,
    capacity,
    execution,
    factory,
    inputs,
    meshes,
    optimizers,
    pretrained,
    weights,
)
from ddjax.experiments.construction.autotuning import Strategies, Tuning, TuningOptions, autotune
from ddjax.experiments.construction.blueprint import Blueprint
from ddjax.experiments.construction.byzantine import draw_byzantine_devices
from ddjax.experiments.construction.choco_steps import choose_choco_steps
from ddjax.experiments.construction.completion import complete_settings
from ddjax.experiments.construction.customization import Customization, ModelCache
from ddjax.experiments.construction.factory import Hyperparameters
from ddjax.experiments.construction.frozen import freeze_parameters
from ddjax.experiments.construction.inputs import DeviceGroup, device_groups
from ddjax.experiments.construction.learning_rates import (
    SGD_RATE,
    DefaultRate,
    choose_learning_rate,
    find_training_inputs,
)
from ddjax.experiments.construction.own_task import attach_own_task
from ddjax.experiments.construction.padding import pad_indices
from ddjax.experiments.construction.profiles import load_profiles
from ddjax.experiments.construction.sparse import attach_sparse_models
from ddjax.experiments.construction.timing import build_timing
from ddjax.learning import Population, calibrate_dp_noise, infer_task
from ddjax.learning.layers import mark_last_layer
from ddjax.learning.private_steps import count_private_steps
from ddjax.learning.views import choose_views
from ddjax.models import MODELS
from ddjax.models.build import Constructor
from ddjax.networks import Topology
from ddjax.registry import Registry, bound_objects
from ddjax.settings import resolution
from ddjax.settings.fields import builtin_fields, stored_name
from ddjax.settings.measurements import enabled_measurements
from ddjax.settings.objects import bind_components
from ddjax.settings.parameters import replace_settings
from ddjax.settings.resolution import ResolvedSettings
from ddjax.settings.settings import ObjectiveSettings, Settings, knows_given_names, list_given_names
from ddjax.simulation import Evaluation, Progress, Simulation, Snapshot, iterate
from ddjax.simulation.debugging import EagerSimulation
from ddjax.simulation.simulation import open_core
from ddjax.stacked import tree_shapes
from ddjax.types import Algorithm, Mixer, Problem

_DISAGREEMENT_SAMPLE = 128  # reference examples


class Recipe(NamedTuple):
    """What the algorithm of an experiment was built from.

    Attributes:
      shapes: shapes of the problem, as the factory got them.
      unplaced: shapes of the problem with its padding, before it is placed on a mesh.
      groups: the groups of devices.
      values: the hyperparameters.
      blueprint: source of the program, which other runs of a sweep may share.
    """

    shapes: Problem
    unplaced: Problem
    groups: list[inputs.DeviceGroup]
    values: factory.Hyperparameters
    blueprint: Blueprint


class Experiment(NamedTuple):
    """An experiment that is ready to run.

    Attributes:
      settings: settings as given.
      algorithm: algorithm to run.
      problem: data and graph, with all arrays on the accelerators.
      simulation: compiled simulation of the algorithm on the problem.
      population: simulated devices.
      topology: communication graph of the devices.
      consensus_step_size: step size `ζ` of the consensus, given by the user or chosen automatically; `None` if the
        algorithm has none.
      learning_rate: learning rate `η`, given by the user or chosen automatically.
      facts: metadata of the data (see `data.Prepared`), with two more keys. `digest` is a hash of the data and the
        graph, and `files` holds the hash of each input file.
      resolved: the settings that the run uses, and the registry entry of its algorithm.
      tuning: execution strategies that `autotune` picked, which are also in `resolved`; `None` without `autotune`.
      customization: the user's own loss, metrics and frozen parameters, as the learners have them.
      default_rate: how the learning rate was chosen; `None` if the user gave it.
      private_steps: number of DP-SGD steps of a device in the whole run, for which the noise is calibrated.
      secret: 64 random bits that replace the seed in training, so that nobody can compute the noise of differential
        privacy; `None` if training follows the seed. They are never stored.
      recipe: what the algorithm was built from, with which `changes.traces` builds and traces it again.
    """

    settings: Settings
    algorithm: Algorithm
    problem: Problem
    simulation: Simulation
    population: Population
    topology: Topology
    consensus_step_size: float | None
    learning_rate: float
    facts: data.Metadata
    resolved: ResolvedSettings = None  # type: ignore[assignment]  # `build` always passes it
    tuning: Tuning | None = None
    customization: Customization = Customization()
    default_rate: DefaultRate | None = None
    recipe: Recipe | None = None
    private_steps: int = 0
    secret: int | None = None

    def with_secret_noise(self) -> "Experiment":
        """Return the experiment with a new `secret`, if it has differential privacy; all processes must call this."""
        if not inputs.privacy_level(self.settings):
            return self
        secret = broadcast_from_first_process(lambda: str(secrets.randbits(64)), self.simulation.mesh)
        return self._replace(secret=int(secret))

    def _make_key(self) -> jax.Array:
        if self.secret is None:
            return jax.random.key(self.settings.seed)
        high, low = np.uint32(divmod(self.secret, 2**32))  # `jax.random.key` would keep only 32 bits
        return jax.random.fold_in(jax.random.key(high), low)

    def run(self) -> list[Evaluation]:
        """Run all rounds and return the evaluations, the first of which precedes round 1.

        Raises:
          DivergedError: a device diverged (see `simulation.iterate`).
        """
        return [evaluation for _, evaluation in self.iterate()]

    def iterate(
        self,
        resume: tuple[Snapshot, Evaluation] | None = None,
        progress: Callable[[Progress], None] = lambda progress: None,
        interrupted: Callable[[], bool] = lambda: False,
        measure: bool = True,
    ) -> Iterator[tuple[Snapshot, Evaluation]]:
        """Yield a snapshot and its evaluation at the start, every `eval_every` rounds and after the last round.

        If `measure` is true, the last evaluation also includes the post-training measurements (see the method
        `measure`). See `simulation.iterate` for the other arguments and for errors.
        """
        settings = self.settings
        steps = iterate(
            self.simulation,
            key=self._make_key(),
            rounds=settings.rounds,
            eval_every=settings.eval_every,
            resume=resume,
            progress=progress,
            interrupted=interrupted,
        )
        while True:
            # The precision is set only here, so that the caller keeps its own.
            with execution.precision_scope(settings), _advise_on_divergence(settings):
                if (step := next(steps, None)) is None:
                    return
            snapshot, last = step
            yield snapshot, self.measure(snapshot.state, last) if measure and last.round == settings.rounds else last

    def measure(self, state: Any, last: Evaluation) -> Evaluation:
        """Take the enabled post-training measurements, such as `audit`, and add them to the evaluation `last`."""
        with execution.precision_scope(self.settings), _advise_on_divergence(self.settings):
            measured = {choice.spec: choice.build(self, state, last) for choice in enabled_measurements(self.settings)}
        return last._replace(measured=measured)


@contextlib.contextmanager
def _advise_on_divergence(settings: Settings) -> Iterator[None]:
    """If the `with` block raises `DivergedError`, add advice on which step sizes and loss weights to lower."""
    try:
        yield
    except DivergedError as error:
        error.advise(resolution.destabilizing_settings(settings))
        raise


def build(
    settings: Settings | None = None,
    mesh: jax.sharding.Mesh | None = None,
    like: Simulation | None = None,
    entering: Callable[[str], None] = lambda phase: None,
    *,
    tuning_options: TuningOptions | None = None,
    **keywords: Any,
) -> Experiment:
    """Build an experiment. No results are written, even if `output_dir` is set.

    Args:
      settings: settings of the experiment. A copy, as from `dataclasses.replace`, does not know which values were
        given, so it gets no defaults that depend on the algorithm; give changes as `keywords` instead.
      mesh: mesh on which to run; all accelerators if `None`. A run uses at most one CPU device per simulated device,
        and fewer if a server samples only a few small models and `host_devices` is not set.
      like: simulation whose compiled programs are reused if this experiment would compile the same ones. This is
        usually so if the two experiments differ only in seed, hyperparameters and data.
      entering: function that is called with `data` when loading begins, and with `compiling` when compilation begins.
      tuning_options: how `autotune` reports its progress; by default, it is silent.
      **keywords: settings as `ddjax.train` takes them, which replace those of `settings`.

    Raises:
      InputError: a setting is wrong, or two settings are incompatible.

    Examples:
      >>> [evaluation.round for evaluation in build(settings).run()]
      [0, 5, 10]
    """
    is_object = settings is not None
    is_copy = settings is not None and not knows_given_names(settings)
    if settings is None:
        settings = Settings(**keywords)
    present, inherited = list_given_names(settings)
    if is_copy:  # a given float is another object than its default, even if they are equal
        weight = "distillation_weight", "polyak_limit"
        present |= {name for name in weight if getattr(settings, name) is not getattr(Settings, name)}
    if is_object and keywords:
        settings = replace_settings(settings, keywords)
        changed, from_file = list_given_names(settings)
        present |= changed | {stored_name(name) for name, value in keywords.items() if value is not None}
        inherited |= from_file
    settings.check()
    with hand_over_results():
        settings = complete_settings(settings, present, inherited, prefers=not is_copy)
        experiment = build_experiment(settings, mesh, like, entering, tuning_options=tuning_options)
    return experiment if is_object or "seed" in present else experiment.with_secret_noise()


def build_experiment(
    settings: Settings,
    mesh: jax.sharding.Mesh | None = None,
    like: Simulation | None = None,
    entering: Callable[[str], None] = lambda phase: None,
    *,
    tuning_options: TuningOptions | None = None,
) -> Experiment:
    """Do what `build` does, for settings that `complete_settings` has completed."""
    settings.check()
    settings = bind_components(settings)
    resolution.check_entries()
    settings = resolution.apply_entry_presets(settings)
    execution.check_backend(settings)
    arguments = mesh, like, entering, tuning_options or TuningOptions()
    with execution.precision_scope(settings):
        with contextlib.suppress(factory.NotAVariantError):
            return _build_resolved(settings, resolution.check_settings(settings), *arguments)
        # The user's algorithm is limited to the settings that its entry lists (see `AlgorithmEntry.supplied`).
        traits = ALGORITHMS.parse(settings.algorithm).entry.traits - {"variant"}
        settings = dataclasses.replace(settings, algorithm=ALGORITHMS.vary(settings.algorithm, traits=traits))
        return _build_resolved(settings, resolution.check_settings(settings), *arguments)


def _build_resolved(
    requested: Settings,
    resolved: ResolvedSettings,
    mesh: jax.sharding.Mesh | None,
    like: Simulation | None,
    entering: Callable[[str], None],
    tuning_options: TuningOptions,
) -> Experiment:
    """Build the experiment from the `resolved` settings; it keeps the `requested` ones for its records."""
    settings = resolved.settings
    hyperparameters = factory.collect_hyperparameters(resolved)
    if settings.weights:
        hyperparameters["weights"] = inputs.read_weights(settings)
    mixer = factory.build_mixer(resolved.entry.mixes, settings, hyperparameters)
    topology = factory.build_run_topology(resolved, mixer)
    profiles = load_profiles(settings.clock, settings.devices, settings.seed)
    mesh = meshes.choose_mesh(mesh, settings, is_pooled="pooled" in resolved.entry.traits)
    capacity.check_memory_before_loading(resolved, topology, device_groups(settings))

    entering("data")
    problem, facts = inputs.prepare_inputs(settings, topology, mesh.size, resolved)
    training_inputs = find_training_inputs(problem, settings)
    end_handover()
    host.release_freed_memory()
    _record_pretrained_models(settings, facts)

    entering("compiling")
    problem, groups = _equip_devices(resolved, problem, facts, hyperparameters)
    resolved = _with_default_views(resolved, problem, facts, groups)

    # The compiled program gets only shapes, so that it does not keep the data in memory.
    shapes = tree_shapes(problem)
    step_size = factory.consensus_step_size(resolved, mixer, topology)
    hyperparameters["consensus_step_size"] = step_size or 0.0
    black = factory.black_pixel(facts) if settings.augment else 0.0
    assembler = _Assembler(requested, black, shapes, facts, groups, hyperparameters, step_size, profiles, mesh, like)
    assembler = assembler.fit_optimizers(resolved)
    assembler, default_rate = assembler.choose_defaults(resolved, topology, problem, training_inputs)
    assembler = assembler.fit_mesh(resolved, problem)
    if settings.epsilon:
        assembler, problem = assembler.calibrate_noise(resolved, topology, problem)
    experiment = assembler.assemble(resolved, topology, problem, None)
    assembler.examine(experiment)
    if not settings.autotune:
        return experiment._replace(default_rate=default_rate)
    rebuild = functools.partial(assembler.change_strategies, experiment, problem, mixer)
    fastest, tuning = autotune(experiment, rebuild, tuning_options)
    return fastest._replace(tuning=tuning, default_rate=default_rate)


def _equip_devices(
    resolved: ResolvedSettings, problem: Problem, facts: data.Metadata, hyperparameters: dict[str, Any]
) -> tuple[Problem, list[DeviceGroup]]:
    """Return the groups of devices with their models, losses and weights, and the problem that they train on."""
    settings = resolved.settings
    plain = attach_sparse_models(device_groups(settings, facts), facts)
    problem, customized = _attach_customization(settings, problem, facts, plain)
    problem = draw_byzantine_devices(settings, settings.seed).poison(problem, facts["outputs"])
    groups = _match_and_freeze_weights(settings, problem, facts, customized, hyperparameters)
    return _pool_devices(settings, problem, groups) if "pooled" in resolved.entry.traits else (problem, groups)


class _Assembler(NamedTuple):
    """What stays the same while an experiment is assembled with different execution strategies.

    `requested` are the settings as given, and `black` is the value with which augmentation pads images.
    """

    requested: Settings
    black: float
    shapes: Problem
    facts: data.Metadata
    groups: list[DeviceGroup]
    hyperparameters: Hyperparameters
    consensus_step_size: float | None
    profiles: Any
    mesh: jax.sharding.Mesh
    like: Simulation | None
    private_steps: int = 0

    def _build_population(self, resolved: ResolvedSettings) -> Population:
        arguments = self.shapes, self.facts["outputs"], self.groups, self.hyperparameters
        return factory.build_population(resolved, *arguments, black=self.black)

    def fit_optimizers(self, resolved: ResolvedSettings) -> "_Assembler":
        """Attach the trees that the user's optimizers need, try a step, and note how models and optimizers are used."""
        outputs = self.facts["outputs"]
        trial = {**self.hyperparameters, "learning_rate": 1.0}
        build_models = functools.partial(factory.build_models, resolved.settings, self.shapes, outputs, self.groups)
        trees, optimizer_notes = optimizers.fit_parameter_trees(resolved, trial, build_models)
        groups = _customize_groups(self.groups, trees=trees)
        build_trial = functools.partial(factory.build_population, resolved, self.shapes, outputs, groups, trial)
        optimizers.check_steps(resolved, trial, build_trial, dict(trees))
        model_notes = factory.describe_models(resolved.settings, self.shapes, outputs, groups)
        self.facts["notes"] = [*self.facts["notes"], *model_notes, *optimizer_notes]
        return self._replace(groups=groups)

    def choose_defaults(
        self, resolved: ResolvedSettings, topology: Topology, problem: Problem, training_inputs: Any
    ) -> tuple["_Assembler", DefaultRate | None]:
        """Choose CHOCO's step sizes and the learning rate unless they are given, and whether to train in sequence."""
        groups = self.groups
        values: dict[str, Any] = {**self.hyperparameters, "learning_rate": resolved.settings.learning_rate or SGD_RATE}
        arguments = resolved, problem, self.facts["outputs"], groups, {**values}
        build_population = functools.partial(factory.build_population, *arguments)
        has_choco_step = self.requested.choco_step_size or "choco_step_size" in resolved.entry.fixed
        if not has_choco_step:
            values |= choose_choco_steps(resolved, self.shapes, topology, values, build_population)
        if meshes.is_faster_in_sequence(self.mesh, resolved, problem, build_population):
            groups = _customize_groups(groups, sequential=True)
        default = None
        if not resolved.settings.learning_rate:
            custom = groups[0].customization
            default = choose_learning_rate(resolved, problem, training_inputs, self.facts, custom, build_population)
            values["learning_rate"] = default.rate
            if "polyak_limit" in values:
                values["polyak_limit"] *= default.limit_factor
        return self._replace(groups=groups, hyperparameters=values), default

    def fit_mesh(self, resolved: ResolvedSettings, problem: Problem) -> "_Assembler":
        """Return an assembler whose mesh has no more host devices than a round keeps busy."""
        build_population = functools.partial(self._build_population, resolved)
        return self._replace(mesh=meshes.fit_mesh_to_work(self.mesh, resolved, problem, build_population))

    def calibrate_noise(
        self, resolved: ResolvedSettings, topology: Topology, problem: Problem
    ) -> tuple["_Assembler", Problem]:
        """Return an assembler that knows the number of DP-SGD steps, and the problem with the noise for them."""
        settings = resolved.settings
        calibrate = functools.partial(
            calibrate_dp_noise,
            problem,
            dataclasses.replace(self._build_population(resolved), local_steps=1),
            epsilon=settings.epsilon,
            delta=settings.delta,
            clipping_norm=settings.clipping_norm,
        )
        steps = settings.rounds * settings.local_steps
        if _runs_users_code(settings):
            steps = trace_private_steps(self.assemble(resolved, topology, calibrate(rounds=steps), None))
        return self._replace(private_steps=steps), calibrate(rounds=steps)

    def assemble(
        self, resolved: ResolvedSettings, topology: Topology, problem: Problem, placed: Problem | None
    ) -> Experiment:
        """Build the experiment; `placed` is a copy of `problem` that is already on the accelerators, or `None`."""
        speeds = None
        if self.profiles:  # the operations of a convolution do not depend on its execution strategy
            plain = resolved._replace(settings=dataclasses.replace(resolved.settings, convolution="native"))
            speeds = build_timing(resolved, problem, self._build_population(plain), self.profiles)
        if resolution.is_timed(resolved.entry, resolved.settings):
            problem = problem._replace(timing=speeds)
            speeds = None
        make, simulation = self._find_simulation(resolved, problem, placed, speeds)
        is_sent = "reference_at_server" not in resolved.entry.traits and simulation.reads_reference()
        simulation.reference_bytes = self.facts["reference"]["bytes_to_distribute"] if is_sent else 0
        return Experiment(
            self.requested,
            make(self.hyperparameters),
            simulation.problem,  # on the accelerators, so that the copy on the host can be freed
            simulation,
            make.build_population(self.hyperparameters),
            topology,
            self.consensus_step_size,
            self.hyperparameters["learning_rate"],
            self.facts,
            resolved,
            customization=self.groups[0].customization,
            private_steps=self.private_steps,
            recipe=Recipe(self.shapes, tree_shapes(problem), self.groups, self.hyperparameters, make),
        )

    def _find_simulation(
        self, resolved: ResolvedSettings, problem: Problem, placed: Problem | None, speeds: Any
    ) -> tuple[Blueprint, Simulation]:
        """Reuse the compiled programs of `like` if they serve this run, and otherwise make a new simulation."""
        settings = resolved.settings
        values = self.hyperparameters
        like = self.like
        context = self.mesh, tree_shapes(speeds), settings.cuda_graph, settings.debug, settings.precision
        make = Blueprint(resolved, self.shapes, self.facts["outputs"], self.groups, self.black, context)
        source = like and open_core(like).source
        reused = source if isinstance(source, Blueprint) and source.serves(make) and not settings.autotune else None
        runs_users_code = _runs_users_code(settings)
        if is_sharing() and not (
            settings.autotune
            or self.groups[0].customization.has_full_batches
            or any(enabled_measurements(settings))
            or runs_users_code
        ):
            problem = pad_indices(problem, reused or make, values)
        if like and reused and like.fits(problem) and like.takes(values):
            return reused, like.with_problem(problem, values, speeds)
        simulate = EagerSimulation if settings.debug else Simulation
        # This raises errors for a wrong combination of settings before any file is written.
        with strategies.loop_in_cuda_graph(settings.cuda_graph):
            return make, simulate(make, placed or problem, self.mesh, values, speeds, inspects=runs_users_code)

    def examine(self, experiment: Experiment) -> None:
        """Record the digests of frozen parameters, and run the checks that need the assembled experiment."""
        facts = self.facts
        _check_shared_heads(experiment)
        digests = [group.learner.frozen for group in experiment.population.groups]
        pairs = [*zip(self.groups, digests, strict=True)]
        if frozen := {group.model: digest for group, digest in pairs if digest}:
            for group, digest in pairs:
                if digest != frozen.get(group.model, digest):  # views of different widths have different layers
                    frozen[group.view.label(group.model)] = digest
            facts["frozen"] = frozen
            # With `--frozen` alone, the values may stem from an initializer, whose rounding depends on the processor.
            drawn = self.groups[0].customization.frozen
            facts["frozen_values"] = {parameters.digest: parameters.fingerprint for _, parameters in drawn}

        def rebuild_algorithm(resolved: ResolvedSettings) -> Algorithm:
            return factory.build_algorithm(resolved, self.shapes, facts["outputs"], self.groups, self.hyperparameters)

        notes = optimizers.check_state(
            experiment.resolved, experiment.population, experiment.problem, rebuild_algorithm
        )
        facts["notes"] = [*facts["notes"], *notes]
        for choice in enabled_measurements(experiment.resolved.settings):
            choice.entry.check(experiment)

    def change_strategies(
        self, experiment: Experiment, problem: Problem, mixer: Mixer | None, changes: Strategies
    ) -> Experiment:
        """Build the experiment again with other execution strategies; `problem` is its copy on the host."""
        changed = experiment.resolved._replace(settings=dataclasses.replace(experiment.resolved.settings, **changes))
        if "mixing_product" not in changes:
            return self.assemble(changed, experiment.topology, problem, experiment.problem)
        graph = factory.build_run_topology(changed, mixer)
        network = sharding.place_on_mesh(graph.network, sharding.replicated_sharding(self.mesh))
        placed = experiment.problem._replace(network=network)
        return self.assemble(changed, graph, problem._replace(network=graph.network), placed)


def _record_pretrained_models(settings: Settings, facts: data.Metadata) -> None:
    facts.update(cast(data.Metadata, pretrained.record_models(settings)))
    for name, model in facts.get("pretrained", {}).items():
        if model["prefix"]:
            facts["notes"] = [*facts["notes"], f"each text gets the prefix {model['prefix']!r}, which {name} asks for"]


def _with_default_views(
    resolved: ResolvedSettings, problem: Problem, facts: data.Metadata, groups: list[DeviceGroup]
) -> ResolvedSettings:
    """Choose the setting `views` from the data and the models, if the algorithm needs it and the user gave none."""
    entry, settings, _ = resolved
    if "views" not in entry.taken or settings.views:
        return resolved
    convolutional = all(MODELS[group.model].convolutional for group in groups)
    signals = facts["inputs"].keys() & {"sample_rate", "signals"} or inputs.find_signal_model(settings)
    views = choose_views(problem, convolutional and not signals)
    return resolved._replace(settings=dataclasses.replace(settings, views=views))


def _check_shared_heads(experiment: Experiment) -> None:
    """Refuse to share a last layer, or its inputs, if these inputs are the features of different encoders."""
    entry, settings, _ = experiment.resolved
    if "head" not in entry.traits or not list_encoders(experiment.facts["inputs"]):
        return
    marks = (
        mark_last_layer(group.learner, experiment.problem, settings.head) for group in experiment.population.groups
    )
    if any(all(jax.tree.leaves(marked)) for marked in marks):
        raise InputError(f"{settings.algorithm} needs a hidden layer that aligns different encoders; use --models=mlp")


def _pool_devices(settings: Settings, problem: Problem, groups: list[DeviceGroup]) -> tuple[Problem, list[DeviceGroup]]:
    if len(groups) > 1:
        raise InputError(
            f"{settings.algorithm} trains one model, but --models={settings.models} and the feature views or encoders "
            f"make {len(groups)} groups of devices"
        )
    return data.pool(problem), [groups[0]._replace(size=1)]


def _customize_groups(groups: list[DeviceGroup], **changes: Any) -> list[DeviceGroup]:
    """Replace attributes of the `Customization` that all groups share."""
    return [group._replace(customization=group.customization._replace(**changes)) for group in groups]


def _attach_customization(
    settings: Settings, problem: Problem, facts: data.Metadata, groups: list[DeviceGroup]
) -> tuple[Problem, list[DeviceGroup]]:
    """Attach the user's loss and metrics (see `own_task.attach_own_task`) to the groups."""
    is_study = isinstance(settings, ObjectiveSettings)
    for name in ("loss_function", "frozen") if is_study else ():
        if getattr(settings, name):
            raise InputError(f"a convergence study does not take --{name}; give it a ddjax.DeviceLoss instead")
    cache = ModelCache({})

    def build_models(custom: Customization) -> list[Constructor]:
        customized = _customize_groups(groups, **custom._replace(models=cache)._asdict())
        return [*factory.build_models(settings, problem, facts["outputs"], customized).values()]

    problem, custom = attach_own_task(settings, problem, facts, build_models)
    if custom.loss:
        inputs.check_task(settings, problem, custom.has_logits)
    custom = assumptions.check_models(settings, problem, facts, custom, build_models(custom))
    if not is_study:
        custom = custom._replace(disagreement_sample=_DISAGREEMENT_SAMPLE)
    if settings.uniform_start or is_study:
        custom = custom._replace(uniform_start=True)
    return problem, _customize_groups(groups, **custom._replace(models=cache)._asdict())


def _match_weights(
    settings: Settings, problem: Problem, facts: data.Metadata, groups: list[DeviceGroup], loaded: Mapping[str, Any]
) -> dict[str, dict[str, Any]]:
    """Return the `loaded` weights that each model uses, and record the others in the metadata `facts`."""
    shapes = tree_shapes(problem)
    task = groups[0].customization.adapt_task(infer_task(problem.y))
    constructors = factory.build_models(settings, shapes, facts["outputs"], groups)
    models = {name: model for (name, _), model in constructors.items()}
    schema = weights.describe_schema(facts)
    used = {}
    facts["weights"] = {}
    for name, path in inputs.weight_files(settings.values()).items():
        stored = weights.read_schema(path) if path in inputs.list_weight_paths(settings) else None
        if stored:
            facts["notes"] = [*facts["notes"], *weights.compare_inputs(path, stored, schema)]
        keeps_head = not stored or stored["classes"] == schema["classes"]
        used[name], facts["weights"][name] = factory.match_weights(
            settings, shapes, models[name], task, name, loaded[name], keeps_head
        )
    return used


def _match_and_freeze_weights(
    settings: Settings, problem: Problem, facts: data.Metadata, groups: list[DeviceGroup], values: dict[str, Any]
) -> list[DeviceGroup]:
    """Attach the frozen parameters to the groups, and leave in `values` only the loaded weights that devices train."""
    if "weights" in values:
        values["weights"] = _match_weights(settings, problem, facts, groups, values["weights"])
    if not settings.frozen:
        return groups
    loaded = values.get("weights", {})
    frozen = freeze_parameters(settings, factory.build_models(settings, problem, facts["outputs"], groups), loaded)
    for (name, _), parameters in frozen.items():
        if name in loaded:
            loaded[name] = {key: array for key, array in loaded[name].items() if key not in parameters.arrays}
    return _customize_groups(groups, frozen=tuple(frozen.items()))


def trace_private_steps(experiment: Experiment) -> int:
    """Count the DP-SGD steps of a device in a whole run, from the traces of the algorithm's `init` and `round`."""
    simulation = experiment.simulation
    devices = experiment.population.size
    with jax.set_mesh(simulation.mesh):
        start = jax.make_jaxpr(experiment.algorithm.init)(abstract_key(), simulation.problem)
    in_rounds = count_private_steps(open_program(simulation.traced), devices, experiment.resolved.settings.rounds)
    return count_private_steps(open_program(start), devices, 1) + in_rounds


def current_input_digest(settings: Settings) -> str:
    """Load the data and the graph as they are now, and return their hash, as in `Experiment.facts["digest"]`.

    Raises:
      InputError: a setting or a file is wrong.
    """
    settings.check()
    settings = bind_components(settings)
    with execution.precision_scope(settings):
        resolved = resolution.resolve_settings(settings)
        entry, effective, _ = resolved
        mixer = factory.build_mixer(entry.mixes, effective, factory.collect_hyperparameters(resolved))
        topology = factory.build_run_topology(resolved, mixer)
        dataset = inputs.load_device_dataset(settings, resolved)
        reference = inputs.load_reference(settings, dataset)
        return inputs.digest_inputs(place_owners(dataset, topology.nodes), reference, topology)


def load_reference_labels(experiment: Experiment) -> np.ndarray:
    """Divide the data again to get the labels of the reference set, which the problem hides from algorithms."""
    settings = experiment.resolved.settings
    if settings.reference_dataset and "reference_dataset" in experiment.resolved.used:
        raise InputError("the reference set has labels only if it is split from the training data")
    with execution.precision_scope(settings):
        problem, facts = inputs.prepare_inputs(settings, experiment.topology, 1, experiment.resolved, keeps_labels=True)
    if facts["digest"] != experiment.facts["digest"]:
        raise InputError("the labels of the reference set are unknown, because the data changed when read again")
    return np.asarray(problem.y[:0] if problem.reference_labels is None else problem.reference_labels)


def _runs_users_code(settings: Settings) -> bool:
    """Return whether a round runs an algorithm, a mixer, an attack, a compressor or another rule of the user's."""
    fields = builtin_fields(Settings)
    names = ("algorithm", "consensus", "mixing", "byzantine", "compressor", "client_selection")
    specs = [(cast(Registry, fields[name].registry), spec) for name in names if (spec := getattr(settings, name))]
    if bound_objects(settings.compressor):  # which may stand behind `per_layer`
        return True
    return any((entry := registry.parse(spec).entry) is not registry.own.get(entry.name) for registry, spec in specs)
