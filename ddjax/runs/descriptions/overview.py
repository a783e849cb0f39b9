"""Console output that describes a run at its start, and its results at its end."""

import math
from collections.abc import Collection, Iterator
from typing import Any

import jax

from ddjax.algorithms import ALGORITHMS, CONSENSUS
from ddjax.algorithms.consensus.rule import STEP_SIZE
from ddjax.algorithms.registry import MIXING, SENDING
from ddjax.backend.accelerators import describe_backend
from ddjax.backend.commands import command_invocation
from ddjax.backend.host import available_cores
from ddjax.backend.sharding import to_host
from ddjax.data.dataset import INPUT_FIELDS
from ddjax.data.encoder_records import list_encoders
from ddjax.data.labels import join_names
from ddjax.data.metadata import ExampleCounts, Metadata, Owners
from ddjax.data.partitioning.partitions import describe_partition, index_file
from ddjax.experiments import result_rows
from ddjax.experiments.construction.byzantine import count_byzantine_devices
from ddjax.experiments.construction.experiment import Experiment
from ddjax.experiments.construction.factory import black_pixel
from ddjax.experiments.construction.inputs import device_groups, group_labels, weight_files
from ddjax.learning import TASKS
from ddjax.learning.layers import mark_last_layer
from ddjax.learning.optimizers import has_own_learning_rate
from ddjax.learning.tasks import OWN_TASK
from ddjax.mixing.registry import ON_GRAPH
from ddjax.models import MODELS, by_name
from ddjax.models.kernels.operations import explain_broken
from ddjax.models.views import FeatureView
from ddjax.runs.descriptions import customization, privacy
from ddjax.runs.descriptions.messages import fault_lines, message_lines
from ddjax.schedules import is_complete_schedule
from ddjax.settings.checks import list_ignored
from ddjax.settings.fields import FLAG_NAMES, Role
from ddjax.settings.measurements import enabled_measurements
from ddjax.settings.parameters import setting_fields
from ddjax.settings.record import REQUESTED, describe_decisions
from ddjax.settings.usage import IGNORED_NO_REFERENCE, learns_from_reference, select_entry
from ddjax.simulation import Evaluation
from ddjax.simulation.summaries import ADDITIONAL_METRICS, drop_nan, format_score
from ddjax.text import (
    common_unit,
    format_bytes,
    format_count,
    format_number,
    format_simulated_time,
)


def describe_experiment(experiment: Experiment, present: Collection[str] = ()) -> Iterator[str]:
    """Yield the lines at the start of a run, which show how ddjax interpreted the settings and the data.

    Given settings without effect are listed as not used, including those among the names `present`.
    """
    settings = experiment.record
    sizes = experiment.population.parameter_counts()
    names = group_labels(settings, experiment.facts)
    devices = ", ".join(
        f"{group.size} × {name} ({count:,} parameters)"
        for group, name, count in zip(experiment.population.groups, names, sizes, strict=True)
    )
    backend = describe_backend()["backend"].upper()
    yield (f"{settings.algorithm} on {settings.dataset}, {format_count(settings.rounds, 'round')}, on a {backend}")
    proxy = experiment.record.proxy
    yield (f"  devices    {devices}" + (f", each including the proxy model {proxy}" if proxy else ""))
    if second_model := experiment.record.second_model:
        yield f"             each also has the second model {second_model}, which is not saved"
    if server_model := experiment.record.server_model:
        role = "which makes all predictions" if experiment.algorithm.server_model else "which is not saved"
        yield f"  server     {server_model}, {role}"
    if settings.adapters:
        yield (f"  adapters   {settings.adapters}: all devices share the pretrained parameters, which no device trains")
    for line in customization.describe_frozen_parameters(experiment):
        yield f"  {line}"
    for line in _describe_weights(experiment):
        yield (f"  weights    {line}")
    for line in (*_describe_outputs(experiment), *data_lines(experiment)):
        yield (f"  {line}")
    yield (f"  training   {_describe_training(experiment)}{_describe_reference_batch(experiment)}")
    if text := _describe_distillation_weight(experiment):
        yield f"  weight     {text}"
    if text := _describe_algorithm(experiment):
        yield (f"  algorithm  {text}")
    yield (f"  execution  {_describe_execution(experiment)}")
    if experiment.tuning:
        yield (f"  autotune   picked {experiment.tuning.note}")
    if experiment.simulation.message_bytes.peer:
        graph = experiment.topology
        gap = graph.spectral_gap
        yield (
            f"  graph      {graph.name}, {round(graph.directed_edges, 2):,.15g} directed links, "
            f"spectral gap {'unknown' if gap is None else format(gap, '.3g')}, mixing weights {graph.weights}"
        )
    for line in describe_graph_notes(experiment):
        yield f"  {line}"
    if "mixing" in experiment.record.used:
        yield f"  mixing     {experiment.record.mixing}"
    if "consensus" in experiment.record.used:
        yield f"  consensus  {_describe_consensus(experiment)}"
    if experiment.problem.timing is not None:
        yield f"  clock      {_describe_clock(experiment)}"
    for line in fault_lines(experiment):
        yield (f"  {line}")
    if settings.byzantine:
        count = f"{count_byzantine_devices(settings):,} of {settings.devices:,} devices"
        yield (f"  byzantine  {settings.byzantine}, by {count}; scores are those of the honest devices")
    for line in message_lines(experiment, _reference_batch(experiment)):
        yield (f"  {line}")
    yield from describe_decisions([settings.list_used().decisions])
    unused = list_ignored(settings, present)
    if "reference_dataset" in unused:
        unused.remove("reference_dataset")
        yield f"  note       {IGNORED_NO_REFERENCE}"
    if unused:
        yield (f"  not used:  {', '.join(f'--{FLAG_NAMES.get(name, name)}' for name in unused)}")


def describe_graph_notes(experiment: Experiment) -> list[str]:
    """Return a line that says how the graph was read or drawn, if that may be unexpected."""
    graph = experiment.topology
    return [f"note       {graph.name}: {graph.note}"] if graph.note else []


def _describe_distillation_weight(experiment: Experiment) -> str:
    """Say whether the distillation weight is constant or has Polyak's limit; empty if the run can have no limit."""
    settings = experiment.record
    is_users = "distillation_weight" in settings.used and not ALGORITHMS.is_builtin(settings.entry.name)
    if "polyak_limit" not in settings.entry.names and not is_users:
        return ""
    weight = f"distillation weight {settings.distillation_weight:g}"
    unlimited = f"constant {weight}"
    if "distillation_warmup" in settings.used and (rounds := settings.distillation_warmup):
        weight = unlimited = f"{weight} after a rise from {settings.distillation_weight / 10:g} in {rounds:,} rounds"
    if "polyak_limit" in {*settings.entry.names} - settings.used:
        return f"{unlimited}; Polyak's limit needs SGD without clipping or masks"
    if not settings.polyak_limit:
        return unlimited
    is_limited = [group.learner.step_sizes is not None for group in experiment.population.groups]
    if not any(is_limited):
        return f"{unlimited}; Polyak's limit does not apply to models with BatchNorm"
    text = f"{weight}, lowered in steps that would overshoot"
    return text if all(is_limited) else f"{text}, but not for models with BatchNorm"


def _describe_clock(experiment: Experiment) -> str:
    """Name the hardware profile that decides what a run learns, and the range of the devices' times for a step."""
    steps = to_host(experiment.problem.timing.step)
    times = " to ".join(dict.fromkeys(map(format_simulated_time, (steps.min(), steps.max()))))
    return f"{experiment.record.clock} decides what is learned; a local step takes {times}"


def _describe_outputs(experiment: Experiment) -> Iterator[str]:
    """Name the parameters of each model's head if the algorithm uses it, and say if a model returns probabilities."""
    settings = experiment.record
    problem = experiment.problem
    experiment.population.outputs_count(problem)  # calls each model
    for name, group in dict(
        zip(group_labels(settings, experiment.facts), experiment.population.groups, strict=True)
    ).items():
        if "head" in settings.entry.traits:
            marked = by_name(mark_last_layer(group.learner, problem, settings.head))
            yield f"head       {name}: {join_names([key for key in marked if marked[key]], 12)}"
        if group.learner.returns_probabilities():
            yield f"note       {name} ends with a softmax or a sigmoid, so the logarithms of its outputs are the logits"


def _describe_algorithm(experiment: Experiment) -> str:
    """List the values of the settings that are specific to the algorithm, including values that the algorithm fixes."""
    settings = experiment.record
    fields = setting_fields(settings)
    elsewhere = {*SENDING, *MIXING, *ON_GRAPH, "proxy", "head", "reference_known"}
    elsewhere.add("choco_step_size")
    return ", ".join(
        f"{fields[name].name} {value}"
        for name in dict.fromkeys(settings.entry.names)
        if name in {*settings.used, *settings.entry.fixed} - elsewhere and fields[name].section != "Distillation"
        if (value := getattr(settings, name)) and value != "uniform" and fields[name].role is not Role.EVALUATION
    )


def _describe_training(experiment: Experiment) -> str:
    """Describe how devices train locally: optimizer, learning rate and its schedule, weight decay, augmentation."""
    settings = experiment.record
    list_stages = experiment.algorithm.list_stages
    if list_stages and not any(item.stage in ("steps", "digest") for item in list_stages(experiment.problem)):
        rate = f"; the learning rate is {experiment.learning_rate:g}" if "learning_rate" in settings.entry.taken else ""
        return f"no local steps, because the protocol does not call net.train{rate}"
    if has_own_learning_rate(settings.optimizer):
        text = "your Optax optimizer, with its own learning rate"
    elif is_complete_schedule(settings.learning_rate_schedule):
        text = f"{settings.optimizer}, with your Optax schedule over optimizer steps"
    else:
        text = f"{settings.optimizer}, learning rate {experiment.learning_rate:g}"
        if settings.learning_rate_schedule != "constant":
            text += f" ({settings.learning_rate_schedule})"
    if settings.learning_rate_warmup:
        text += f", warm-up of {format_count(settings.learning_rate_warmup, 'round')}"
    if radius := experiment.record.sam_radius:
        text += f", sharpness-aware with radius {radius:g}"
    if noise := settings.gradient_noise:
        text += f", gradient noise {noise:g}"
    if decay := settings.weight_decay:
        text += f", weight decay {decay:g}"
    for name, words in ("l1_penalty", "L1 penalty"), ("nonconvex_penalty", "nonconvex penalty"):
        if weight := getattr(settings, name):
            text += f", {words} {weight:g}"
    if settings.augment:
        text += f", augmentation {settings.augment} (a black pixel is {black_pixel(experiment.facts):.3g})"
    return text


def _describe_weights(experiment: Experiment) -> list[str]:
    """Return a line for each model whose initial weights are loaded from a file.

    The line names the file, the parameters that are initialized randomly instead, and the file's unused weights.
    """
    files = weight_files(experiment.record.values())
    lines = []
    for model, names in experiment.facts.get("weights", {}).items():
        line = f"{model} from {files[model]}"
        if names["random"]:
            reinitialized = join_names(names["random"])
            line += f"; {reinitialized} are initialized randomly, because the file has none for these outputs"
        if names["unused"]:
            line += f"; not used: {join_names(names['unused'])}"
        lines.append(line)
    return lines


def _describe_execution(experiment: Experiment) -> str:
    """Name the hardware of the run, and the reasons for which it may be slower than the user expects."""
    settings = experiment.record
    mesh = experiment.simulation.mesh
    accelerator = mesh.devices.flat[0]
    text = f"{mesh.size} × {accelerator.device_kind}"
    convolves = any(MODELS[group.model].convolutional for group in device_groups(settings))
    wants_kernels = experiment.simulation.plan.hardware.has_kernels and not settings.convolution
    if convolves and wants_kernels and (reason := explain_broken()):
        text += f"; convolutions are slow, because {reason}"
    cores = min(jax.device_count(), available_cores(), experiment.population.size)
    if mesh.size < cores and not (settings.host_devices or settings.debug):
        text += "; a round has too little work for more cores, which --host_devices overrides"
    return text


def data_lines(experiment: Experiment) -> list[str]:
    """Return lines that describe how ddjax understood the data (task, inputs, partition), and any privacy guarantee."""
    metadata = experiment.facts
    lines = [
        *(customization.describe_own_loss(experiment) if "own_loss" in metadata else [_describe_task(metadata)]),
        *customization.describe_own_metrics(experiment),
        *_describe_inputs(metadata),
        *_describe_views(metadata, experiment.record.feature_views),
    ]
    examples = metadata["examples"]
    owners = metadata.get("owners")
    least = examples["private_least"]
    most = examples["private_most"]
    lines.append(
        f"examples   {f'{least:,} to {most:,}' if least < most else f'{most:,}'} private per device, "
        f"{examples['reference']:,} reference, {_describe_held_out(examples)}"
    )
    lines.append(f"partition  {describe_partition(examples['partition'], experiment.record.dirichlet_alpha)}")
    if "private_draws" in examples:
        draws = examples["private_draws"]
        distinct = examples["private_distinct"]
        lines.append(
            f"overlap    the devices hold {draws:,} examples, of which {distinct:,} are different; each is held "
            f"{draws / distinct:,.1f} times on average"
        )
    if owners:
        lines.append(f"owners     {_describe_owners(owners)}")
    reference = metadata["reference"]
    extent = "" if reference["known"] == examples["reference"] else f", {reference['known']:,} known to each device"
    extent += ", with labels, which the algorithm sees" if reference["labels"] else ""
    has_views = experiment.record.feature_views > 1 or bool(list_encoders(metadata["inputs"]))
    sizes = _describe_reference_bytes(metadata, experiment.record.devices, has_views)
    lines.append(
        f"reference  from {reference['source']}{extent}: {sizes}"
        if examples["reference"]
        else f"reference  none; disagreement is measured on the {examples['evaluated_on']} inputs"
    )
    if examples["reference"] and not experiment.simulation.reference_bytes:
        algorithm = experiment.record.algorithm  # a sweep prints these lines for only one of its algorithms
        lines[-1] = f"reference  from {reference['source']}{extent}; {algorithm} does not send it to the devices"
    elif experiment.simulation.reference_share:
        lines[-1] += "; devices get, and pay for, only the examples that the growing window reaches"
    if 0 < (sample := experiment.customization.disagreement_sample) < examples["reference"]:
        lines[-1] += f"; disagreement is measured on {sample} of its examples"
    settings = experiment.record
    withheld = examples["reference"] and reference["source"] == "the training data" and not settings.examples_per_device
    if (
        withheld
        and not index_file(settings.partition)  # no device would get the examples that the file does not list
        and settings.evaluate_on != "training"
        and not (settings.audit or learns_from_reference(experiment.record.entry))
        and not experiment.simulation.reads_reference()
    ):
        remedy = "set --reference_dataset=none"
        if settings.get_origin("reference_size") in REQUESTED:
            remedy = f"leave out --reference_size and {remedy}"
        lines.append(
            f"note       {settings.algorithm} uses no reference set, but {examples['reference']:,} training examples "
            f"are withheld for it, as in distillation; {remedy} to give them to the devices"
        )
    if duplicates := metadata["duplicates"]:
        kind = examples["evaluated_on"]
        lines.append(
            f"note       {duplicates:,} of the {examples['test']:,} {kind} examples also "
            f"{'occur' if duplicates > 1 else 'occurs'} in the training data"
        )
    lines += [f"note       {note}" for note in metadata["notes"]] + privacy.privacy_lines(experiment)
    return lines + [
        line for choice in enabled_measurements(experiment.record) for line in choice.entry.opening(experiment)
    ]


def _describe_reference_bytes(metadata: Metadata, devices: int, has_views: bool) -> str:
    """Say how large the reference set is in memory and in transit, and why these sizes differ."""
    held = metadata["reference"]["bytes_per_device"]
    sent = metadata["reference"]["bytes_to_distribute"]
    text = f"{format_bytes(held)} on each device, {format_bytes(sent)} to distribute"
    if bits := metadata["reference"].get("bits"):
        text += f" ({devices:,} × {format_bytes(sent // devices)}, with {format_count(bits, 'bit')} per number)"
    elif metadata["reference"].get("is_raw"):
        text += " as raw examples"
    elif has_views:
        text += ", because a device gets only its own columns"
    elif 0 < sent < devices * held:
        dtype = metadata["inputs"]["dtype"]
        text += f" ({devices:,} × {format_bytes(sent // devices)}, because it is sent as unprocessed {dtype})"
    return text


def _describe_owners(owners: Owners) -> str:
    """Say how many data owners (such as users) there are, and which of them are on devices held out from training."""
    count = owners["count"]
    devices = len(owners["devices"])
    new = owners["new_devices"]
    text = f"{format_count(count, 'owner')} on {format_count(devices, 'device')}"
    if count < devices:
        text += f"; with --devices={count}, each device would have one"
    if new:
        text += f"; on new devices: {join_names(new)}"
    if owners["shared"]:
        text += f"; {owners['shared']} of these also on devices that train"
    return text


def _describe_held_out(examples: ExampleCounts) -> str:
    """Describe the examples on which no device trains: test examples and validation examples."""
    private = f"{examples['private_test']:,} local test, " if "private_test" in examples else ""
    if examples["evaluated_on"] == "training":
        return f"{private}no test set; the reference set takes no example from a device"
    if examples["evaluated_on"] == "validation":
        return f"{private}{examples['test']:,} validation; the test set is not used"
    validation = f"{examples['validation']:,} validation, not used here, " if examples["validation"] else ""
    extra = f", {examples['extra_test']:,} extra test" if "extra_test" in examples else ""
    return f"{private}{validation}{examples['test']:,} test{extra}"


def _describe_task(metadata: Metadata) -> str:
    if metadata["task"] == "regression":
        targets = metadata["standardized"]["targets"]
        count = metadata["outputs"]
        scale = "taken as they are" if targets["how"] == "none" else _describe_target_scaling(targets)
        return f"task       regression, {'1 number' if count == 1 else f'{count} numbers'} to predict, {scale}"
    if "next_token" in metadata["inputs"]:
        return f"task       next token, one of {metadata['outputs']:,}"
    return f"task       classification, {metadata['outputs']} classes: {join_names(metadata['classes'] or [])}"


def _describe_target_scaling(scaling: dict[str, Any]) -> str:
    if len(scaling["scale"]) > 1:
        return "standardized: an error of 1 is one standard deviation"
    return f"standardized: an error of 1 is one standard deviation ({scaling['scale'][0]:.4g})"


def _describe_inputs(metadata: Metadata) -> list[str]:
    inputs = metadata["inputs"]
    scaling = metadata["standardized"]["inputs"]
    columns = metadata["columns"]
    shape = "×".join(map(str, inputs["shape"]))
    if INPUT_FIELDS in inputs:
        return [customization.describe_packed_inputs(metadata)]
    if inputs["tokens"]:
        return [f"inputs     {shape} token ids"]
    if scaling["how"] == "none":
        scale = "taken as they are"
    elif scaling["how"] == "pixels":
        scale = "pixels from 0 (black) to 1 (white)"
    elif scaling["how"] == "channels":
        scale = "standardized by channel"
    elif scaling["how"] == "whole":
        scale = f"standardized as a whole: mean {scaling['offset']:.4g}, standard deviation {scaling['scale']:.4g}"
    else:
        counts = {kind: scaling["kinds"].count(kind) for kind in ("range", "logarithm")}
        exceptions = ", ".join(f"{count} by their {kind}" for kind, count in counts.items() if count)
        scale = "standardized by column" + (f" ({exceptions})" if exceptions else "")
    if not columns:
        return [f"inputs     {shape} numbers ({inputs['dtype']}), {scale}"]
    kinds = {kind: [column for column in columns if column["kind"] == kind] for kind in ("number", "category")}
    lines = []
    for kind, group in kinds.items():
        if group:
            number = format_count(len(group), "column")
            content = "numbers" if kind == "number" else "categories"
            lines.append(f"inputs     {number} of {content}: {join_names([column['name'] for column in group])}")
    lines.append(f"           {shape} numbers from these columns, {scale}")
    if missing := sum(column["missing"] for column in columns):
        lines.append(
            f"missing    {format_count(missing, 'value')}: a column's median replaces missing numbers; a missing text "
            "has no category"
        )
    for column in columns:
        if column["kind"] == "ignored":
            lines.append(f"ignored    {column['name']}" + ("" if column["why"] == "asked" else f": {column['why']}"))
    return lines


def _describe_views(metadata: Metadata, views: int) -> list[str]:
    """List the input columns of each feature view (subset of the columns) on a line; no lines if `views` is 1."""
    shape = tuple(metadata["inputs"]["shape"])
    names = []
    for column in metadata["columns"]:
        if column["kind"] == "number":
            names.append(column["name"])
        names += [f"{column['name']}={text}" for text in column["categories"]]
    if encoders := list_encoders(metadata["inputs"]):
        return ["encoders   " + ", ".join(f"{name} ({width:,} features)" for name, width in encoders.items())]
    lines = []
    for view in range(views if views > 1 else 0):
        begin, end = FeatureView(view, views).find_range(shape)
        columns = (
            join_names(names[begin:end]) if len(names) == shape[-1] else f"columns {begin + 1} to {end} of {shape[-1]}"
        )
        lines.append(f"view {view + 1:<6}{columns}")
    return lines


def _describe_consensus(experiment: Experiment) -> str:
    """Name the consensus rule, with the values of its parameters."""
    settings = experiment.record
    rule = select_entry(settings.consensus, CONSENSUS)
    parts = [settings.consensus]
    for argument, name in rule.settings.items():
        value = experiment.consensus_step_size if name == STEP_SIZE else getattr(settings, name)
        if value is not None:  # an Optax schedule has no single step size
            parts.append(f"{argument} {value:g}" if isinstance(value, float) else f"{argument} {value}")
    if rule.follows_start and experiment.population.uniform_start:
        parts.append("with estimates that start uniform")
    return ", ".join(parts)


def _describe_reference_batch(experiment: Experiment) -> str:
    """Describe how many reference examples are drawn per round; an empty text if the algorithm draws none."""
    if "reference_batch_size" not in experiment.record.used:
        return ""
    total = len(experiment.problem.reference)
    drawn = _reference_batch(experiment)
    if "asynchronous" in experiment.record.entry.traits:
        return f"; {drawn:,} of the {total:,} reference examples per job"
    views = f", with the views {experiment.record.views}" if "views" in experiment.record.used else ""
    return f"; {drawn:,} of the {total:,} reference examples per round{views}"


def _reference_batch(experiment: Experiment) -> int:
    """Return `b`, the number of reference examples per round."""
    total = len(experiment.problem.reference)
    return min(experiment.record.reference_batch_size or total, total)


def describe_results(experiment: Experiment, last: Evaluation, summary: dict, models: str) -> tuple[list[str], int]:
    """Return the lines of the table of results that is printed after a run, and the width of its first column.

    Args:
      experiment: the experiment.
      last: last evaluation of the run.
      summary: content of `summary.json`.
      models: text that says how many trained models the run saves, and why any others are not saved; empty to leave
        this line out.
    """
    settings = experiment.record
    task = TASKS[last.metric]
    scores = {last.metric: drop_nan(last.score)}
    scores |= {
        f"  {name}": values
        for name, values in result_rows.scores_by_model(settings, last.score, experiment.facts).items()
    }
    further = {
        ADDITIONAL_METRICS[name][1]: drop_nan(score)
        for name, score in last.further_scores.items()
        if name in ADDITIONAL_METRICS and name not in dict(experiment.customization.scores)
    }
    directions = {OWN_TASK.metric: False} | result_rows.list_metric_directions(settings)
    own_scores = [name for name, _ in experiment.customization.scores if name in last.further_scores]
    further |= {name: drop_nan(last.further_scores[name]) for name in own_scores}
    scores |= {name: score for name, score in further.items() if len(score)}
    if last.private_score is not None:
        scores["local test set"] = drop_nan(last.private_score)
    if (extra := last.further_scores.get(f"{last.metric}_extra")) is not None:
        scores["extra test"] = drop_nan(extra)
    width = max(14, *(len(name) + 1 for name in (*scores, *last.seconds)))
    worst_heading = "worst" if last.sampling_error is None else "worst*"
    lines = [f"{'':{width}}{'mean':>9}{worst_heading:>9}{'best':>9}{'std':>9}"]
    for name, score in scores.items():
        metric, worst, best = (name, "min", "max") if name in further else (last.metric, task.worst, task.best)
        if name in own_scores and not directions.get(name, True):
            worst, best = best, worst
        figures = (getattr(score, kind)() for kind in ("mean", worst, best, "std"))
        lines.append(f"{name:{width}}" + "".join(f"{format_score(metric, figure):>9}" for figure in figures))
    ensemble = "soft decision" if last.metric == "accuracy" else "prediction"
    reference = summary["bytes_reference"]
    sent = {"per device": summary["bytes_sent_per_device"], "in all": summary["bytes_sent_total"] + reference}
    if reference:
        sent["of which to distribute the reference set"] = reference
    if summary["bytes_sent_server"]:
        sent["of which by the server"] = summary["bytes_sent_server"]
    targets = summary["target_accuracy"]
    unit = common_unit(
        [*sent.values(), *(met["bytes_sent_total"] + met["bytes_reference"] for met in targets.values() if met)]
    )
    rows = [
        ("ensemble", format_score(last.metric, last.ensemble_score), f"{last.metric} of the devices' mean {ensemble}"),
        ("disagreement", f"{last.disagreement:.3g}", f"mean squared distance from the mean {ensemble}"),
    ]
    if math.isnan(last.disagreement):  # the models have no soft decisions
        rows.clear()
    if last.sampling_error is not None:
        size = len(drop_nan(last.score))
        lines.insert(0, f"scores of a random sample of {size:,} of the {len(last.score):,} devices")
        note = f"standard error of the mean {last.metric} on the common set; * is the sample's worst"
        rows.insert(0, ("sampling error", f"{last.sampling_error:.2g}", note))
    if last.private_score is not None:
        *_, tail = result_rows.local_test_columns(last).values()
        note = f"{last.metric} that nine of ten devices reach on their local test sets"
        rows.append(("nine of ten", format_score(last.metric, tail), note))
    if last.average_score is not None:
        rows.append(
            (
                "average model",
                format_score(last.metric, last.average_score),
                "model with the mean parameters of all devices",
            )
        )
    if last.attack_success_rate is not None:
        rows.append(
            (
                "backdoor",
                f"{last.attack_success_rate:.3f}",
                "of the test examples with the trigger get the attacker's class",
            )
        )
    if activity := last.activity:
        fewest = min(activity["updates"])
        most = max(activity["updates"])
        rows.append(("updates", f"{sum(activity['updates']):,}", f"were used, {fewest:,} to {most:,} of each device"))
        if activity["staleness_max"]:
            rows.append(
                (
                    "staleness",
                    f"{activity['staleness_mean']:.3g}",
                    f"updates on average, and at most {activity['staleness_max']:,}",
                )
            )
    for spec, entry, _ in enabled_measurements(settings):
        rows += entry.lines(experiment, last.metric, last.measured[spec])
    for note, count in sent.items():
        rows.append(("sent" if note == "per device" else "", format_bytes(count, unit), note))
    if models:
        count, _, note = models.partition(" ")
        rows.append(("models", count.strip(","), note or f"for {command_invocation('predict')}"))
    for profile, time in last.seconds.items():
        rows.append(
            (
                profile,
                format_simulated_time(time),
                f"simulated, with {format_number(last.joules[profile])} J per device",
            )
        )
    for target, met in targets.items():
        reached = "not reached"
        if met:
            total = format_bytes(met["bytes_sent_total"] + met["bytes_reference"], unit)
            reached = f"reached in round {met['round']:,}, with {total} sent in all"
            reached += "".join(
                f", {format_simulated_time(met[f'seconds_{profile}'])} on {profile}" for profile in last.seconds
            )
        rows.append(("target", target, reached))
    return lines + [f"{name:{width}}{figure:>9}   {note}" for name, figure, note in rows], width
