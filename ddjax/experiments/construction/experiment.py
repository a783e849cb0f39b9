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
from ddjax.backend import host, sharding
from ddjax.backend.eager import abstract_key, mute_debugging
from ddjax.backend.keys import make_key
from ddjax.backend.memo import end_handover, hand_over_results, is_sharing
from ddjax.backend.mistakes import allow_rank_promotion, explain_mistakes
from ddjax.backend.plan import ExecutionPlan, add_cuda_graph, current_plan, follow_plan, make_plan
from ddjax.backend.processes import broadcast_from_first_process
from ddjax.backend.unstable import open_program
from ddjax.data.encoder_records import list_encoders
from ddjax.data.owners import place_owners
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
from ddjax.experiments.construction.customization import Customization, ModelCache
from ddjax.experiments.construction.derived import Parts, record_strategies
from ddjax.experiments.construction.factory import Hyperparameters
from ddjax.experiments.construction.frozen import freeze_parameters
from ddjax.experiments.construction.inputs import DeviceGroup, device_groups
from ddjax.experiments.construction.learning_rates import (
    SGD_RATE,
    DefaultRate,
    find_training_inputs,
)
from ddjax.experiments.construction.own_task import attach_own_task
from ddjax.experiments.construction.padding import pad_for_seeds
from ddjax.experiments.construction.profiles import load_profiles
from ddjax.experiments.construction.rules import Sources, Stage, apply_rules, decide, imply_again
from ddjax.experiments.construction.sparse import attach_sparse_models
from ddjax.experiments.construction.timing import build_timing
from ddjax.experiments.construction.window import find_reference_share
from ddjax.learning import Population, calibrate_dp_noise, infer_task
from ddjax.learning.layers import mark_last_layer
from ddjax.learning.private_steps import check_losses_unused, count_private_steps
from ddjax.learning.sealing import seal_problem
from ddjax.models.build import Constructor
from ddjax.networks import Topology
from ddjax.registry import Registry, bound_objects
from ddjax.settings.checks import check_entries, check_settings, destabilizing_settings
from ddjax.settings.fields import builtin_fields
from ddjax.settings.measurements import enabled_measurements
from ddjax.settings.objects import bind_components
from ddjax.settings.record import REQUESTED, ObjectiveSettings, Record, UsedSettings, mark_given
from ddjax.settings.settings import Settings
from ddjax.settings.usage import is_timed
from ddjax.simulation import Evaluation, Progress, Simulation, Snapshot, iterate
from ddjax.simulation.debugging import EagerSimulation
from ddjax.simulation.runner import evaluate_all_devices
from ddjax.simulation.simulation import keep_variants, list_variants, open_core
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
      record: all settings, as ddjax has decided them; those that the run does not use have their defaults.
      algorithm: algorithm to run.
      problem: data and graph, with all arrays on the accelerators.
      simulation: compiled simulation of the algorithm on the problem.
      population: simulated devices.
      topology: communication graph of the devices.
      facts: metadata of the data (see `data.Prepared`), with two more keys. `digest` is a hash of the data and the
        graph, and `files` holds the hash of each input file.
      tuning: execution strategies that `autotune` picked, which are also in `settings`; `None` without `autotune`.
      customization: the user's own loss, metrics and frozen parameters, as the learners have them.
      default_rate: how the learning rate was chosen; `None` if the user gave it.
      private_steps: number of DP-SGD steps of a device in the whole run, for which the noise is calibrated.
      secret: 64 random bits that replace the seed in training, so that nobody can compute the noise of differential
        privacy; `None` if training follows the seed. They are never stored.
      recipe: what the algorithm was built from, with which `storage.changes` builds and traces it again.
    """

    record: Record
    algorithm: Algorithm
    problem: Problem
    simulation: Simulation
    population: Population
    topology: Topology
    facts: data.Metadata
    tuning: Tuning | None = None
    customization: Customization = Customization()
    default_rate: DefaultRate | None = None
    recipe: Recipe | None = None
    private_steps: int = 0
    secret: int | None = None

    @property
    def settings(self) -> UsedSettings:
        """The value of each setting that the run uses, as `TrainedRun.settings` has it; other names are refused."""
        return self.record.list_used()

    @property
    def learning_rate(self) -> float:
        """Learning rate `η`, given by the user or chosen automatically."""
        return self.record.learning_rate or SGD_RATE

    @property
    def consensus_step_size(self) -> float | None:
        """Step size `ζ` of the consensus, given by the user or chosen automatically; `None` if the run has none."""
        return self.record.consensus_step_size if "consensus_step_size" in self.record.used else None

    def with_secret_noise(self) -> Experiment:
        """Return the experiment with a new `secret`, if it has differential privacy; all processes must call this."""
        if not inputs.privacy_level(self.record):
            return self
        secret = broadcast_from_first_process(lambda: str(secrets.randbits(64)), self.simulation.mesh)
        return self._replace(secret=int(secret))

    def with_default_noise(self) -> Experiment:
        """Return the experiment with secret noise, unless the user has given a seed; all processes must call this."""
        return self if self.record.get_origin("seed") in REQUESTED else self.with_secret_noise()

    def _make_key(self) -> jax.Array:
        if self.secret is None:
            return make_key(self.record.seed)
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
        settings = self.record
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

    def complete_sample(self, state: Any, last: Evaluation) -> Evaluation:
        """With `eval_all_at_end`, replace a sample's scores in the final evaluation by those of all devices."""
        if not self.record.eval_all_at_end or last.sampling_error is None:
            return last
        with execution.precision_scope(self.record), _advise_on_divergence(self.record):
            return evaluate_all_devices(self.simulation, state, last)

    def measure(self, state: Any, last: Evaluation) -> Evaluation:
        """Take the enabled post-training measurements, such as `audit`, and add them to the evaluation `last`."""
        last = self.complete_sample(state, last)
        with execution.precision_scope(self.record), _advise_on_divergence(self.record):
            measured = {choice.spec: choice.build(self, state, last) for choice in enabled_measurements(self.record)}
        return last._replace(measured=measured)


@contextlib.contextmanager
def _advise_on_divergence(settings: Record) -> Iterator[None]:
    """If the `with` block raises `DivergedError`, add advice on which step sizes and loss weights to lower."""
    try:
        yield
    except DivergedError as error:
        error.advise(destabilizing_settings(settings))
        raise


def build(
    settings: Settings | UsedSettings | None = None,
    mesh: jax.sharding.Mesh | None = None,
    like: Simulation | None = None,
    entering: Callable[[str], None] = lambda phase: None,
    *,
    tuning_options: TuningOptions | None = None,
    **keywords: Any,
) -> Experiment:
    """Build an experiment. No results are written, even if `output_dir` is set.

    Args:
      settings: the request. Of an `Experiment.settings`, only the given values count; the others are decided again.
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
    request = dataclasses.replace(Settings(**(settings.list_keywords() if settings else {})), **keywords)
    values, from_file, inherited = request.convert()
    with hand_over_results():
        record = decide(Sources(mark_given(values, from_file), inherited))
        experiment = build_experiment(record, mesh, like, entering, tuning_options=tuning_options)
    return experiment.with_default_noise()


def build_experiment(
    settings: Record,
    mesh: jax.sharding.Mesh | None = None,
    like: Simulation | None = None,
    entering: Callable[[str], None] = lambda phase: None,
    *,
    tuning_options: TuningOptions | None = None,
    plan: ExecutionPlan | None = None,
) -> Experiment:
    """Do what `build` does, for a record from `rules.decide`; the noise of differential privacy follows the seed.

    A resumed run passes the `plan` with which it began.
    """
    settings.check()
    settings = bind_components(settings)
    check_entries()
    execution.check_backend(settings)
    arguments = mesh, like, entering, tuning_options or TuningOptions()
    with execution.precision_scope(settings), follow_plan(plan or current_plan(mesh)):
        with contextlib.suppress(factory.NotAVariantError):
            return _build_checked(check_settings(settings), *arguments)
        # The user's algorithm is limited to the settings that its entry lists (see `AlgorithmEntry.supplied`).
        traits = ALGORITHMS.parse(settings.algorithm).entry.traits - {"variant"}
        settings = dataclasses.replace(settings, algorithm=ALGORITHMS.vary(settings.algorithm, traits=traits))
        return _build_checked(check_settings(imply_again(settings)), *arguments)


def _build_checked(
    settings: Record,
    mesh: jax.sharding.Mesh | None,
    like: Simulation | None,
    entering: Callable[[str], None],
    tuning_options: TuningOptions,
) -> Experiment:
    hyperparameters = factory.collect_hyperparameters(settings)
    if settings.weights:
        hyperparameters["weights"] = inputs.read_weights(settings)
    mixer = factory.build_mixer(settings.entry.mixes, settings, hyperparameters)
    profiles = load_profiles(settings.clock, settings.devices, settings.seed)
    inputs.check_enough_examples(settings)
    topology = factory.build_run_topology(settings, mixer)
    mesh = meshes.choose_mesh(mesh, settings, is_pooled="pooled" in settings.entry.traits)
    capacity.check_memory_before_loading(settings, topology, device_groups(settings))

    entering("data")
    problem, facts = inputs.prepare_inputs(settings, topology, mesh.size)
    training_inputs = find_training_inputs(problem, settings)
    end_handover()
    host.release_freed_memory()
    _record_pretrained_models(settings, facts)

    entering("compiling")
    problem, groups = _equip_devices(settings, problem, facts, hyperparameters)
    # The compiled program gets only shapes, so that it does not keep the data in memory.
    shapes = tree_shapes(problem)
    black = factory.black_pixel(facts) if settings.augment else 0.0
    assembler = _Assembler(black, shapes, facts, groups, hyperparameters, profiles, mesh, like).fit_optimizers(settings)
    build_population = functools.cache(functools.partial(assembler.build_population, settings))
    parts = Parts(settings, mixer, topology, problem, training_inputs, facts, assembler.groups, build_population)
    settings = apply_rules(settings, parts, Stage.BUILD)
    assembler = assembler._replace(hyperparameters=hyperparameters | factory.collect_hyperparameters(settings))
    assembler = assembler.fit_mesh(settings, problem, build_population)
    if settings.epsilon:
        assembler, problem = assembler.calibrate_noise(settings, topology, problem)
    experiment = assembler.assemble(settings, topology, problem, None)
    assembler.examine(experiment)
    if settings.autotune:
        rebuild = functools.partial(assembler.change_strategies, experiment, problem, mixer)
        fastest, tuning = autotune(experiment, rebuild, tuning_options)
        experiment = fastest._replace(tuning=tuning)
    return experiment._replace(default_rate=parts.default_rate)


def _equip_devices(
    settings: Record, problem: Problem, facts: data.Metadata, hyperparameters: dict[str, Any]
) -> tuple[Problem, list[DeviceGroup]]:
    """Return the groups of devices with their models, losses and weights, and the problem that they train on."""
    plain = attach_sparse_models(device_groups(settings, facts), facts, bool(inputs.privacy_level(settings)))
    problem, customized = _attach_customization(settings, problem, facts, plain)
    attackers = draw_byzantine_devices(settings, settings.seed)
    problem = attackers.poison(problem, facts["outputs"])
    groups = _match_and_freeze_weights(settings, problem, facts, customized, hyperparameters)
    return _pool_devices(settings, problem, groups) if "pooled" in settings.entry.traits else (problem, groups)


class _Assembler(NamedTuple):
    """What stays the same while an experiment is assembled with different execution strategies.

    `black` is the value with which augmentation pads images.
    """

    black: float
    shapes: Problem
    facts: data.Metadata
    groups: list[DeviceGroup]
    hyperparameters: Hyperparameters
    profiles: Any
    mesh: jax.sharding.Mesh
    like: Simulation | None
    private_steps: int = 0

    def build_population(self, settings: Record) -> Population:
        """Build the devices, without attacks."""
        arguments = self.shapes, self.facts["outputs"], self.groups, self.hyperparameters
        return factory.build_population(settings, *arguments, black=self.black)

    def fit_optimizers(self, settings: Record) -> _Assembler:
        """Attach the trees that the user's optimizers need, try a step, and note how models and optimizers are used."""
        outputs = self.facts["outputs"]
        trial = {**self.hyperparameters, "learning_rate": 1.0}
        build_models = functools.partial(factory.build_models, settings, self.shapes, outputs, self.groups)
        trees, optimizer_notes = optimizers.fit_parameter_trees(settings, trial, build_models)
        groups = _customize_groups(self.groups, trees=trees)
        build_trial = functools.partial(factory.build_population, settings, self.shapes, outputs, groups, trial)
        optimizers.check_steps(settings, trial, build_trial, dict(trees))
        model_notes = factory.describe_models(settings, self.shapes, outputs, groups)
        self.facts["notes"] = [*self.facts["notes"], *model_notes, *optimizer_notes]
        return self._replace(groups=groups)

    def fit_mesh(self, settings: Record, problem: Problem, build_population: Callable[[], Population]) -> _Assembler:
        """Decide whether devices train in sequence, and use no more host devices than a round keeps busy."""
        if meshes.is_faster_in_sequence(settings, problem, build_population):
            self = self._replace(groups=_customize_groups(self.groups, sequential=True))
            build_population = functools.partial(self.build_population, settings)
        return self._replace(mesh=meshes.fit_mesh_to_work(self.mesh, settings, problem, build_population))

    def calibrate_noise(self, settings: Record, topology: Topology, problem: Problem) -> tuple[_Assembler, Problem]:
        """Return an assembler that knows the number of DP-SGD steps, and the problem with the noise for them."""
        calibrate = functools.partial(
            calibrate_dp_noise,
            problem,
            dataclasses.replace(self.build_population(settings), local_steps=1),
            epsilon=settings.epsilon,
            delta=settings.delta,
            clipping_norm=settings.clipping_norm,
        )
        steps = settings.rounds * settings.local_steps
        if _runs_users_code(settings):
            steps = trace_private_steps(self.assemble(settings, topology, calibrate(rounds=steps), None))
        return self._replace(private_steps=steps), calibrate(rounds=steps)

    def assemble(self, settings: Record, topology: Topology, problem: Problem, placed: Problem | None) -> Experiment:
        """Build the experiment; `placed` is a copy of `problem` that is already on the accelerators, or `None`."""
        speeds = None
        if self.profiles:  # the operations of a convolution do not depend on its execution strategy
            plain = dataclasses.replace(settings, convolution="native")
            stages = self._list_stages(plain, problem) if "staged" in settings.entry.traits else ()
            speeds = build_timing(settings, problem, self.build_population(plain), self.profiles, stages)
        if is_timed(settings.entry, settings):
            problem = problem._replace(timing=speeds)
            speeds = None
        values = self.hyperparameters
        plan = _plan_pauses(settings)
        context = self.mesh, plan, tree_shapes(speeds), settings.cuda_graph, settings.debug, settings.precision
        make = Blueprint(settings, self.shapes, self.facts["outputs"], self.groups, self.black, context)
        candidates = list_variants(self.like) if self.like and not settings.autotune else []
        padded, make, reusable = self._plan_reuse(settings, problem, make, candidates)
        if reusable:
            simulation = reusable.with_problem(padded, values, speeds)
        else:
            simulate = EagerSimulation if settings.debug else Simulation
            inspects = _runs_users_code(settings)
            with follow_plan(plan):  # a wrong combination of settings raises its error before any file is written
                simulation = simulate(make, placed or padded, self.mesh, values, speeds, inspects=inspects)
        if padded is not problem:  # the next seed may need the padded sizes of an earlier one
            keep_variants(simulation, candidates)
        is_sent = "reference_at_server" not in settings.entry.traits and simulation.reads_reference()
        simulation.reference_bytes = self.facts["reference"]["bytes_to_distribute"] if is_sent else 0
        simulation.reference_share = find_reference_share(settings, len(problem.reference))
        return Experiment(
            settings,
            make(self.hyperparameters),
            simulation.problem,  # on the accelerators, so that the copy on the host can be freed
            simulation,
            make.build_population(self.hyperparameters),
            topology,
            self.facts,
            customization=self.groups[0].customization,
            private_steps=self.private_steps,
            recipe=Recipe(self.shapes, tree_shapes(problem), self.groups, self.hyperparameters, make),
        )

    def _list_stages(self, settings: Record, problem: Problem) -> Any:
        arguments = self.shapes, self.facts["outputs"], self.groups, self.hyperparameters, self.black
        list_stages = factory.build_algorithm(settings, *arguments).list_stages
        with jax.set_mesh(self.mesh), explain_mistakes():
            return list_stages(problem) if list_stages else ()

    def _plan_reuse(
        self, settings: Record, problem: Problem, make: Blueprint, candidates: list[Simulation]
    ) -> tuple[Problem, Blueprint, Simulation | None]:
        """Return the problem and the blueprint, padded for other seeds, and the candidate whose programs serve them."""
        values = self.hyperparameters
        earlier = [(x, source) for x in candidates if isinstance(source := open_core(x).source, Blueprint)]
        if is_sharing() and not (
            settings.autotune
            or self.groups[0].customization.has_full_batches
            or any(enabled_measurements(settings))
            or _runs_users_code(settings)
        ):
            problem, make = pad_for_seeds(problem, make, [source for _, source in earlier], settings, values)
        for candidate, source in earlier:
            if source.serves(make) and candidate.fits(problem) and candidate.takes(values):
                return problem, source, candidate
        return problem, make, None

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

        def rebuild_algorithm(settings: Record) -> Algorithm:
            return factory.build_algorithm(settings, self.shapes, facts["outputs"], self.groups, self.hyperparameters)

        notes = optimizers.check_state(experiment.record, experiment.population, experiment.problem, rebuild_algorithm)
        facts["notes"] = [*facts["notes"], *notes]
        for choice in enabled_measurements(experiment.record):
            choice.entry.check(experiment)

    def change_strategies(
        self, experiment: Experiment, problem: Problem, mixer: Mixer | None, changes: Strategies
    ) -> Experiment:
        """Build the experiment again with other execution strategies; `problem` is its copy on the host."""
        changed = record_strategies(experiment.record, changes)
        if "mixing_product" not in changes:
            return self.assemble(changed, experiment.topology, problem, experiment.problem)
        graph = factory.build_run_topology(changed, mixer)
        network = sharding.place_on_mesh(graph.network, sharding.replicated_sharding(self.mesh))
        placed = experiment.problem._replace(network=network)
        return self.assemble(changed, graph, problem._replace(network=graph.network), placed)


def _plan_pauses(settings: Record) -> ExecutionPlan:
    """Return the current plan with the loop that suits this run; studies and `autotune` pause at any round."""
    plan = current_plan()
    if settings.cuda_graph:
        return add_cuda_graph(plan)
    is_regular = not (settings.autotune or isinstance(settings, ObjectiveSettings))
    period = plan.choose_period(settings.rounds, settings.eval_every) if is_regular else 0
    return make_plan(plan.hardware, plan.memory, period)


def _record_pretrained_models(settings: Record, facts: data.Metadata) -> None:
    facts.update(cast(data.Metadata, pretrained.record_models(settings)))
    for name, model in facts.get("pretrained", {}).items():
        if model["prefix"]:
            facts["notes"] = [*facts["notes"], f"each text gets the prefix {model['prefix']!r}, which {name} asks for"]


def _check_shared_heads(experiment: Experiment) -> None:
    """Refuse to share a last layer, or its inputs, if these inputs are the features of different encoders."""
    settings = experiment.record
    if "head" not in settings.entry.traits or not list_encoders(experiment.facts["inputs"]):
        return
    marks = (
        mark_last_layer(group.learner, experiment.problem, settings.head) for group in experiment.population.groups
    )
    if any(all(jax.tree.leaves(marked)) for marked in marks):
        raise InputError(f"{settings.algorithm} needs a hidden layer that aligns different encoders; use --models=mlp")


def _pool_devices(settings: Record, problem: Problem, groups: list[DeviceGroup]) -> tuple[Problem, list[DeviceGroup]]:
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
    settings: Record, problem: Problem, facts: data.Metadata, groups: list[DeviceGroup]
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
        custom = custom._replace(disagreement_sample=_DISAGREEMENT_SAMPLE, eval_devices=settings.eval_devices)
    if settings.uniform_start or is_study:
        custom = custom._replace(uniform_start=True)
    return problem, _customize_groups(groups, **custom._replace(models=cache)._asdict())


def _match_weights(
    settings: Record, problem: Problem, facts: data.Metadata, groups: list[DeviceGroup], loaded: Mapping[str, Any]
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
    settings: Record, problem: Problem, facts: data.Metadata, groups: list[DeviceGroup], values: dict[str, Any]
) -> list[DeviceGroup]:
    """Attach the frozen parameters to the groups, and leave in `values` only the loaded weights that devices train."""
    if "weights" in values:
        values["weights"] = _match_weights(settings, problem, facts, groups, values["weights"])
    models = factory.build_models(settings, problem, facts["outputs"], groups)
    if not (settings.frozen or any(model.behavior and model.behavior.constant for model in models.values())):
        return groups
    loaded = values.get("weights", {})
    frozen = freeze_parameters(settings, models, loaded)
    for (name, _), parameters in frozen.items():
        if name in loaded:
            loaded[name] = {key: array for key, array in loaded[name].items() if key not in parameters.arrays}
    return _customize_groups(groups, frozen=tuple(frozen.items()))


def trace_private_steps(experiment: Experiment) -> int:
    """Count the DP-SGD steps of a device in a whole run, from the traces of the algorithm's `init` and `round`.

    Raises:
      InputError: the guarantee would not hold for this algorithm.
    """
    simulation = experiment.simulation
    algorithm = simulation.algorithm

    def start(key: jax.Array, problem: Problem, probe: jax.Array) -> Any:
        return algorithm.init(key, seal_problem(problem, key, probe))

    def advance(key: jax.Array, state: Any, problem: Problem, probe: jax.Array) -> Any:
        state, info = algorithm.round(key, state, seal_problem(problem, key, probe))
        return state, info.steps, info.messages

    inputs = tree_shapes(simulation.problem), 0.0
    try:
        with jax.set_mesh(simulation.mesh), mute_debugging(), allow_rank_promotion():
            first = open_program(jax.make_jaxpr(start)(abstract_key(), *inputs))
            later = open_program(jax.make_jaxpr(advance)(abstract_key(), simulation.shapes.state, *inputs))
    except TypeError as error:  # only `--debug` lets code that needs the values of arrays get this far
        raise InputError(
            "code that cannot be traced has no privacy guarantee; leave out --debug or --epsilon"
        ) from error
    for program in first, later:
        check_losses_unused(program)
    devices = experiment.population.size
    return count_private_steps(first, devices) + experiment.record.rounds * count_private_steps(later, devices)


def current_metadata(settings: Record) -> data.Metadata:
    """Load and divide the data as they are now, and return their metadata.

    Raises:
      InputError: a setting or a file is wrong.
    """
    settings = bind_components(settings)
    with execution.precision_scope(settings):
        return inputs.prepare_inputs(settings, _build_topology(settings), 1).facts


def _build_topology(settings: Record) -> Topology:
    mixer = factory.build_mixer(settings.entry.mixes, settings, factory.collect_hyperparameters(settings))
    return factory.build_run_topology(settings, mixer)


def current_input_digest(settings: Record) -> str:
    """Load the data and the graph as they are now, and return their hash, as in `Experiment.facts["digest"]`.

    Raises:
      InputError: a setting or a file is wrong.
    """
    settings.check()
    settings = bind_components(settings)
    with execution.precision_scope(settings):
        topology = _build_topology(settings)
        dataset = inputs.load_device_dataset(settings)
        reference = inputs.load_reference(settings, dataset)
        return inputs.digest_inputs(place_owners(dataset, topology.nodes), reference, topology)


def load_reference_labels(experiment: Experiment) -> np.ndarray:
    """Divide the data again to get the labels of the reference set, which the problem hides from algorithms."""
    settings = imply_again(experiment.record)  # as they were when the data were read
    if settings.reference_dataset and "reference_dataset" in experiment.record.used:
        raise InputError("the reference set has labels only if it is split from the training data")
    with execution.precision_scope(settings):
        problem, facts = inputs.prepare_inputs(settings, experiment.topology, 1, keeps_labels=True)
    if facts["digest"] != experiment.facts["digest"]:
        raise InputError("the labels of the reference set are unknown, because the data changed when read again")
    return np.asarray(problem.y[:0] if problem.reference_labels is None else problem.reference_labels)


def _runs_users_code(settings: Record) -> bool:
    """Return whether a round runs an algorithm, a mixer, an attack, a compressor or another rule of the user's."""
    fields = builtin_fields(Settings)
    names = ("algorithm", "consensus", "mixing", "byzantine", "compressor", "client_selection")
    specs = [(cast(Registry, fields[name].registry), spec) for name in names if (spec := getattr(settings, name))]
    if bound_objects(settings.compressor):  # which may stand behind `per_layer`
        return True
    return any((entry := registry.parse(spec).entry) is not registry.own.get(entry.name) for registry, spec in specs)
