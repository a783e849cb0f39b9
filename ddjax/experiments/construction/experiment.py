"""Build the experiment that settings describe."""

import contextlib
import dataclasses
import functools
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple, cast

import jax

from ddjax import data
from ddjax.algorithms import ALGORITHMS
from ddjax.backend import host, sharding, strategies
from ddjax.backend.memo import is_sharing
from ddjax.errors import DivergedError, InputError
from ddjax.experiments.construction import (
    assumptions,
    capacity,
    execution,
    factory,
    inputs,
    optimizers,
    pretrained,
    weights,
)
from ddjax.experiments.construction.autotuning import Strategies, Tuning, TuningOptions, autotune
from ddjax.experiments.construction.blueprint import Blueprint
from ddjax.experiments.construction.byzantine import draw_byzantine_devices
from ddjax.experiments.construction.customization import Customization, ModelCache
from ddjax.experiments.construction.factory import Hyperparameters
from ddjax.experiments.construction.frozen import freeze_parameters
from ddjax.experiments.construction.inputs import DeviceGroup, device_groups
from ddjax.experiments.construction.own_task import attach_own_task
from ddjax.experiments.construction.padding import pad_indices
from ddjax.experiments.construction.profiles import load_profiles
from ddjax.experiments.construction.recommended import apply_recommended
from ddjax.experiments.construction.sparse import attach_sparse_models
from ddjax.experiments.construction.timing import build_timing
from ddjax.experiments.options import resolution
from ddjax.experiments.options.distillation_weight import apply_default_weight
from ddjax.experiments.options.fields import builtin_fields
from ddjax.experiments.options.measurements import enabled_measurements
from ddjax.experiments.options.objects import bind_components
from ddjax.experiments.options.parameters import replace_settings
from ddjax.experiments.options.resolution import ResolvedSettings
from ddjax.experiments.options.settings import ObjectiveSettings, Settings
from ddjax.learning import Population, calibrate_dp_noise, infer_task
from ddjax.learning.views import choose_views
from ddjax.models import MODELS
from ddjax.models.build import Constructor
from ddjax.networks import Topology
from ddjax.registry import Registry, bound_objects
from ddjax.simulation import Evaluation, Progress, Simulation, Snapshot, iterate
from ddjax.simulation.debugging import EagerSimulation
from ddjax.simulation.simulation import open_core
from ddjax.stacked import tree_shapes
from ddjax.types import Algorithm, Problem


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
            key=jax.random.key(settings.seed),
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
      settings: settings of the experiment.
      mesh: mesh on which to run; all accelerators if `None`. A run uses at most one CPU device per simulated device.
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
    if settings is None:
        settings = Settings(**keywords)
        settings.check()
        settings = apply_default_weight(apply_recommended(settings), keywords)
    else:  # `Settings` cannot tell a given weight from the default, so its weight counts as given
        settings = replace_settings(settings, keywords) if keywords else settings
        settings.check()
        settings = apply_recommended(settings)
    settings = resolution.drop_unused_settings(bind_components(settings), settings._inherited)
    resolution.check_entries()
    settings = resolution.apply_entry_presets(settings)
    execution.check_backend(settings)
    arguments = mesh, like, entering, tuning_options or TuningOptions()
    with execution.precision_scope(settings):
        with contextlib.suppress(factory.NotAVariantError):
            return _build_experiment(settings, resolution.check_settings(settings), *arguments)
        # The user's algorithm is limited to the settings that its entry lists (see `AlgorithmEntry.supplied`).
        traits = ALGORITHMS.parse(settings.algorithm).entry.traits - {"variant"}
        settings = dataclasses.replace(settings, algorithm=ALGORITHMS.vary(settings.algorithm, traits=traits))
        return _build_experiment(settings, resolution.check_settings(settings), *arguments)


def _build_experiment(
    settings: Settings,
    resolved: ResolvedSettings,
    mesh: jax.sharding.Mesh | None,
    like: Simulation | None,
    entering: Callable[[str], None],
    tuning_options: TuningOptions,
) -> Experiment:
    (entry, effective, _), requested = resolved, settings
    if entry.defaults:
        settings = dataclasses.replace(settings, **{name: getattr(effective, name) for name in entry.defaults})
    hyperparameters = factory.collect_hyperparameters(resolved)
    if settings.weights:
        hyperparameters["weights"] = inputs.read_weights(settings)
    mixer = factory.build_mixer(entry.mixes, effective, hyperparameters)
    topology = factory.build_run_topology(resolved, mixer)
    groups = device_groups(settings)
    profiles = load_profiles(effective.clock, settings.devices, settings.seed)
    mesh = mesh or sharding.make_device_mesh()
    if settings.debug:
        mesh = sharding.make_device_mesh(jax.local_devices()[:1])
    elif sharding.mesh_platform(mesh) == "cpu" and not mesh.is_multi_process:  # the kernels use the remaining cores
        mesh = sharding.make_device_mesh(list(mesh.devices.flat)[: 1 if "pooled" in entry.traits else settings.devices])
    capacity.check_memory_before_loading(resolved, topology, groups)
    entering("data")
    problem, facts = inputs.prepare_inputs(settings, topology, mesh.size, resolved)
    groups = attach_sparse_models(groups, facts)
    host.release_freed_memory()
    facts.update(cast(data.Metadata, pretrained.record_models(settings)))
    for name, model in facts.get("pretrained", {}).items():
        if model["prefix"]:
            facts["notes"] = [*facts["notes"], f"each text gets the prefix {model['prefix']!r}, which {name} asks for"]
    entering("compiling")
    problem, groups = _customize_task(effective, problem, facts, groups)
    if "views" in entry.taken and not effective.views:
        convolutional = all(MODELS[group.model].convolutional for group in groups)
        signals = "sample_rate" in facts["inputs"] or inputs.find_signal_model(settings)
        views = choose_views(problem, convolutional and not signals)
        effective = dataclasses.replace(effective, views=views)
        resolved = resolved._replace(settings=effective)
    outputs = facts["outputs"]
    black = factory.black_pixel(facts) if settings.augment else 0.0
    problem = draw_byzantine_devices(effective, settings.seed).poison(problem, outputs)
    if settings.weights:
        hyperparameters["weights"] = _match_weights(effective, problem, facts, groups, hyperparameters["weights"])
    if effective.frozen:
        groups = _freeze_parameters(effective, problem, outputs, groups, hyperparameters.get("weights", {}))
    if "pooled" in entry.traits:
        if len(groups) > 1:
            raise InputError(
                f"{settings.algorithm} trains one model, but --models={settings.models} and "
                f"--feature_views={settings.feature_views} make {len(groups)} groups of devices"
            )
        problem = data.pool(problem)
        groups = [groups[0]._replace(size=1)]
    step_size = factory.consensus_step_size(resolved, mixer, topology)
    # The compiled program gets only shapes, so that it does not keep the data in memory.
    data_shapes = tree_shapes(problem)
    trial = hyperparameters | {"consensus_step_size": step_size or 0.0, "learning_rate": 1.0}
    build_models = functools.partial(factory.build_models, effective, data_shapes, outputs, groups)
    trees, optimizer_notes = optimizers.fit_parameter_trees(resolved, trial, build_models)
    groups = _customize_groups(groups, trees=trees)
    build_trial = functools.partial(factory.build_population, resolved, data_shapes, outputs, groups, trial)
    optimizers.check_steps(resolved, trial, build_trial, dict(trees))
    rate = settings.learning_rate or factory.learning_rate(resolved, problem, outputs, groups, hyperparameters)
    hyperparameters |= {"consensus_step_size": step_size or 0.0, "learning_rate": rate}

    facts["notes"] = [
        *facts["notes"],
        *factory.describe_models(effective, data_shapes, outputs, groups),
        *optimizer_notes,
    ]

    def population(values: Hyperparameters, resolved: ResolvedSettings = resolved) -> Population:
        return factory.build_population(resolved, data_shapes, outputs, groups, values, black=black)

    if settings.epsilon:
        problem = calibrate_dp_noise(
            problem,
            population(hyperparameters),
            rounds=settings.rounds,
            epsilon=settings.epsilon,
            delta=settings.delta,
            clipping_norm=settings.clipping_norm,
        )

    def assemble(
        resolved: ResolvedSettings, topology: Topology, problem: Problem, placed: Problem | None
    ) -> Experiment:
        """Build the experiment; `placed` is a copy of `problem` that is already on the accelerators, or `None`."""
        speeds = None
        if profiles:  # the operations of a convolution do not depend on its execution strategy
            plain = resolved._replace(settings=dataclasses.replace(effective, convolution="native"))
            speeds = build_timing(resolved, problem, population(hyperparameters, plain), profiles)
        if resolution.is_timed(entry, settings):
            problem = problem._replace(timing=speeds)
            speeds = None
        debug, precision = settings.debug, settings.precision
        context = mesh, tree_shapes(speeds), resolved.settings.cuda_graph, debug, precision
        make = Blueprint(resolved, data_shapes, outputs, groups, black, context)
        source = like and open_core(like).source
        reused = source if isinstance(source, Blueprint) and source.serves(make) and not settings.autotune else None
        if is_sharing() and not (
            settings.autotune
            or groups[0].customization.has_full_batches
            or any(enabled_measurements(settings))
            or _runs_users_code(effective)
        ):
            problem = pad_indices(problem, reused or make, hyperparameters)
        if like and reused and like.fits(problem) and like.takes(hyperparameters):
            make = reused
            simulation = like.with_problem(problem, hyperparameters, speeds)
        else:  # raises errors for a wrong combination of settings before any file is written
            with strategies.loop_in_cuda_graph(resolved.settings.cuda_graph):
                simulation = (EagerSimulation if debug else Simulation)(
                    make,
                    placed or problem,
                    mesh,
                    hyperparameters,
                    speeds,
                    inspects=_runs_users_code(effective),
                )
        algorithm = make(hyperparameters)
        devices = make.build_population(hyperparameters)
        placed_problem = simulation.problem  # on the accelerators, so that the copy on the host can be freed
        return Experiment(
            requested,
            algorithm,
            placed_problem,
            simulation,
            devices,
            topology,
            step_size,
            rate,
            facts,
            resolved,
            customization=groups[0].customization,
        )

    experiment = assemble(resolved, topology, problem, None)
    if frozen := {
        group.model: built.learner.frozen
        for group, built in zip(groups, experiment.population.groups, strict=True)
        if built.learner.frozen
    }:
        facts["frozen"] = frozen
    rebuild_algorithm = functools.partial(
        factory.build_algorithm, problem=data_shapes, outputs=outputs, groups=groups, values=hyperparameters
    )
    facts["notes"] = [
        *facts["notes"],
        *optimizers.check_state(resolved, experiment.population, experiment.problem, rebuild_algorithm),
    ]
    for choice in enabled_measurements(settings):
        choice.entry.check(experiment)
    if not settings.autotune:
        return experiment

    def rebuild(changes: Strategies) -> Experiment:
        """Build the experiment with other execution strategies."""
        changed = resolved._replace(settings=dataclasses.replace(effective, **changes))
        if "mixing_product" not in changes:
            return assemble(changed, topology, problem, experiment.problem)
        graph = factory.build_run_topology(changed, mixer)
        network = sharding.place_on_mesh(graph.network, sharding.replicated_sharding(mesh))
        placed = experiment.problem._replace(network=network)
        return assemble(changed, graph, problem._replace(network=graph.network), placed)

    fastest, tuning = autotune(experiment, rebuild, tuning_options)
    return fastest._replace(tuning=tuning)


def _customize_groups(groups: list[DeviceGroup], **changes: Any) -> list[DeviceGroup]:
    """Replace attributes of the `Customization` that all groups share."""
    return [group._replace(customization=group.customization._replace(**changes)) for group in groups]


def _customize_task(
    settings: Settings, problem: Problem, facts: data.Metadata, groups: list[DeviceGroup]
) -> tuple[Problem, list[DeviceGroup]]:
    """Attach the user's loss and metrics to the groups of devices; see `own_task.attach_own_task`."""
    for name in ("loss_function", "frozen") if isinstance(settings, ObjectiveSettings) else ():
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
    return problem, _customize_groups(groups, **custom._replace(models=cache)._asdict())


def _match_weights(
    settings: Settings, problem: Problem, facts: data.Metadata, groups: list[DeviceGroup], loaded: Mapping[str, Any]
) -> dict[str, dict[str, Any]]:
    """Return the `loaded` weights that each model uses, and record the others in the metadata `facts`."""
    shapes = tree_shapes(problem)
    task = groups[0].customization.adapt_task(infer_task(problem.y))
    models = {
        name: model for (name, _), model in factory.build_models(settings, shapes, facts["outputs"], groups).items()
    }
    schema = weights.describe_schema(facts)
    used = {}
    facts["weights"] = {}
    for name, path in inputs.weight_files(settings.values()).items():
        is_array = any(named.entry.name == path for named in bound_objects(settings.weights))
        stored = None if is_array else weights.read_schema(path)
        if stored:
            facts["notes"] = [*facts["notes"], *weights.compare_inputs(path, stored, schema)]
        keeps_head = not stored or stored["classes"] == schema["classes"]
        used[name], facts["weights"][name] = factory.match_weights(
            settings, shapes, models[name], task, name, loaded[name], keeps_head
        )
    return used


def _freeze_parameters(
    settings: Settings, problem: Problem, outputs: int, groups: list[DeviceGroup], loaded: dict[str, dict[str, Any]]
) -> list[DeviceGroup]:
    """Attach the frozen parameters to the groups of devices, and remove their values from the `loaded` weights."""
    frozen = freeze_parameters(settings, factory.build_models(settings, problem, outputs, groups), loaded)
    for (name, _), parameters in frozen.items():
        if name in loaded:
            loaded[name] = {key: array for key, array in loaded[name].items() if key not in parameters.arrays}
    return _customize_groups(groups, frozen=tuple(frozen.items()))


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
        return inputs.digest_inputs(dataset, inputs.load_reference(settings, dataset), topology)


def _runs_users_code(settings: Settings) -> bool:
    """Return whether a round runs an algorithm, a mixer, an attack, a compressor or a selection rule of the user's."""
    fields = builtin_fields(Settings)
    names = ("algorithm", "mixing", "liars", "compressor", "client_selection")
    specs = [(cast(Registry, fields[name].registry), spec) for name in names if (spec := getattr(settings, name))]
    return any((entry := registry.parse(spec).entry) is not registry.own.get(entry.name) for registry, spec in specs)
