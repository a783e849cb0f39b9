"""Restores the settings of a saved run, and checks that the run is resumed with the same settings and data."""

import contextlib
import dataclasses
import re
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

from ddjax.backend.accelerators import describe_backend
from ddjax.backend.commands import quote
from ddjax.backend.hashing.fingerprints import Fingerprint
from ddjax.backend.plan import ExecutionPlan, restore_plan
from ddjax.data.partitioning.partitions import index_file
from ddjax.data.quadratics import DEPENDS_ON_PROCESSOR
from ddjax.errors import InputError, changed_parameters_message, warn_user
from ddjax.experiments.construction.autotuning import STRATEGIES
from ddjax.experiments.construction.experiment import Experiment
from ddjax.experiments.construction.inputs import auxiliary_files, file_digests, weight_files
from ddjax.experiments.construction.pretrained import find_new_places, use_recorded
from ddjax.experiments.construction.profiles import profile_files
from ddjax.experiments.construction.rules import Sources, decide
from ddjax.experiments.file_names import CONFIG
from ddjax.registry import BoundSpec, bound_objects
from ddjax.schedules import build_schedule
from ddjax.settings.conditions import PRIVACY
from ddjax.settings.extensions import include_digests, pin_files
from ddjax.settings.fields import Role
from ddjax.settings.objects import list_code, list_included_files, object_digests
from ddjax.settings.parameters import setting_fields
from ddjax.settings.record import IMPLIED, Decision, Record, mark_given
from ddjax.settings.settings import SCHEDULE_SETTINGS, Settings
from ddjax.simulation import Evaluation, Snapshot, accounting
from ddjax.storage.changes.code_changes import check_code, read_record
from ddjax.storage.changes.data_changes import changed_reading, check_stored_data, may_hide_changes
from ddjax.storage.changes.trace_changes import TRACES, TraceRecord, compare_traces
from ddjax.storage.configs import NoRunError, read_config
from ddjax.storage.files import is_vacant
from ddjax.storage.migration.corrections import describe_misreading, explain_other_division, explain_refusal
from ddjax.storage.migration.inputs import is_divided_differently, list_file_digests
from ddjax.storage.migration.origins import predates_corrections
from ddjax.storage.records import check_prng_options, read_prng_options
from ddjax.storage.stored_settings import list_derived, list_stored_decisions
from ddjax.version import __version__


def saved_config(path: Path) -> dict[str, Any]:
    """Return `read_config` for a run that is to be resumed."""
    try:
        return read_config(path)
    except NoRunError:
        raise InputError(f"output_dir {str(path)!r} holds no run to resume (no readable {CONFIG})") from None


def decide_or_resume(sources: Sources, start: Callable[[Record], None] = lambda settings: None) -> Record:
    """Decide the settings of a single run, as `decide` does; a resumed run keeps the values that it has stored.

    Most output and execution settings are not restored, because they may change when a run is resumed. If the folder is
    missing or empty, a new run starts there, and `resume` becomes false. The setting `include`, which names Python
    files to import, is never restored, because an untrusted folder could then execute any code. `check_resume` later
    compares the given settings with the stored ones.

    Raises:
      InputError: the folder holds something other than a run, the run has settings that this version does not know, or
        it needs Python files or objects that the user has not given.
    """
    values = {name: decision.value for name, decision in sources.values.items()}
    if not (values.get("resume") and values.get("output_dir")):
        return decide(sources, start)
    try:
        path = Path(values["output_dir"]).expanduser()
        is_new = is_vacant(path)
    except (OSError, ValueError, RuntimeError) as error:
        reason = getattr(error, "strerror", None) or error
        raise InputError(f"output_dir {values['output_dir']!r}: {reason}") from None
    if is_new:
        return decide(sources._replace(values={**sources.values, **mark_given({"resume": False})}), start)
    config = saved_config(path)
    _check_code_is_named(path, config, values)
    return decide(sources._replace(stored=_list_restored(config)), start)


def _check_code_is_named(path: Path, config: Mapping[str, Any], values: Mapping[str, Any]) -> None:
    """Refuse to resume a run without the files and the objects that it had; `values` are the given settings."""
    if (files := config["flags"]["include"]) and not values.get("include"):
        copies = [path / "models" / Path(file).name for file in files]
        places = [str(copy) if copy.is_file() else file for copy, file in zip(copies, files, strict=True)]
        raise InputError(
            "cannot resume: the run needs Python code, which ddjax executes only if you name it; if you trust it, add "
            + " ".join(f"--include={quote(place)}" for place in places)
        )
    pin_files(values.get("include", ()))  # they may add settings
    if unknown := sorted(config["flags"].keys() - setting_fields(Settings).keys()):
        raise InputError(
            f"cannot resume: the run was last written by {_format_saved_version(config)} and has the setting "
            f"{unknown[0]!r}, which this version, {__version__}, does not know; if your code adds it, include that "
            "file or call add_setting first"
        )
    stored, present = ({*text.split(",")} for text in (config.get("objects", ""), object_digests(values)))
    changed = {text.partition(":")[0] for text in stored - present if text}
    passed = [code for code in list_code(values) if code.is_passed]  # which `check_resume` compares
    if names := sorted(changed - {code.name for code in passed}):
        raise InputError(
            f"cannot resume: the run was given Python objects ({', '.join(names)}) that are missing or have changed; "
            "pass the same objects to ddjax.train"
        )


def _list_restored(config: Mapping[str, Any]) -> dict[str, Decision]:
    """Return the stored decisions that a resumed run keeps."""
    fields = setting_fields(Settings)
    followed = "target_accuracy", "checkpoint_every", "checkpoint_minutes", "autotune"
    restored = {}
    for name, decision in list_stored_decisions(config).items():
        role = fields[name].role
        if decision.origin in IMPLIED:
            # Another processor may round a step size differently, and the product determines a checkpoint's shapes.
            is_kept = role is Role.HYPERPARAMETER or name == "mixing_product"
        else:
            is_kept = name != "include" and (role not in (Role.OUTPUT, Role.EXECUTION) or name in followed)
        if is_kept:
            restored[name] = decision
    return restored


def recorded_strategies(settings: Record) -> dict[str, Any] | None:
    """When resuming a run, return the execution strategies that `autotune` picked at its start.

    The result is `None` if no run is resumed, or if the run was not autotuned on this hardware.
    """
    if not (settings.resume and settings.output_dir):
        return None
    config = saved_config(Path(settings.output_dir).expanduser())
    if not config["flags"]["autotune"] or any(config[name] != value for name, value in describe_backend().items()):
        return None
    return {name: value for name, value in list_derived(config).items() if name in STRATEGIES}


def find_stored_plan(record: Mapping[str, Any]) -> ExecutionPlan | None:
    """Return the execution plan in a run's `config.json` or checkpoint, if it was made for this kind of accelerator."""
    if "plan" not in record or {*record["accelerators"]} != {*describe_backend()["accelerators"]}:
        return None
    return restore_plan(record["plan"])


@contextlib.contextmanager
def recorded_models(settings: Record) -> Iterator[Record]:
    """Within the `with` block, resolve the names of pretrained models as they were resolved when the run began.

    Yield `settings` with the model names that the resumed run stored. If no run is resumed, nothing changes.

    If a pretrained model has moved, the user can give its new location in the setting `models` or `proxy`.
    """
    if not (settings.resume and settings.output_dir):
        yield settings
        return
    config = saved_config(Path(settings.output_dir).expanduser())
    places: dict[str, str] = {}
    for name in ("models", "proxy"):
        with contextlib.suppress(InputError):  # `check_resume` refuses other differences
            places |= find_new_places(config["flags"][name], getattr(settings, name))
            if getattr(settings, name) != config["flags"][name]:
                stored: Any = BoundSpec(config["flags"][name], bound_objects(getattr(settings, name)))
                settings = dataclasses.replace(settings, **{name: stored})
    with use_recorded(config, places):
        yield settings


def _format_saved_version(config: Mapping[str, Any]) -> str:
    return f"ddjax {config.get('versions', {}).get('ddjax', 'of an unknown version')}"


def check_resume(settings: Record, config: Mapping[str, Any], defers_code: bool = False) -> None:
    """Raise `InputError` if `settings` differ from those of the saved run in a way that affects its results so far.

    The path of an input file may differ, because `check_data` compares the file's content instead.

    `config` is the result of `saved_config`. The error message names the first setting that differs. With
    `defers_code`, the caller passes a run that has fingerprints to `check_resumed_code` once it is built.
    """
    check_prng_options(config, read_prng_options())
    saved = config["flags"]
    elsewhere = find_moved_files(settings, config)
    fields = {field.name: field for field in setting_fields(settings).values()}
    exempt = {"rounds", *elsewhere, *(key for key, x in settings.decisions.items() if x.origin in IMPLIED)}
    for name, value in settings.values().items():
        free = fields[name].role in (Role.OUTPUT, Role.EXECUTION) or name in exempt
        former = saved.get(name, fields[name].default)  # a parameter may be younger than the run
        if not (free or value == former or fields[name].is_automatic(value)):
            past = f"had {former}" if former else "did not set it"
            hint = "; times need all rounds, so begin a new run in another --output_dir" if name == "clock" else ""
            raise InputError(f"cannot resume with --{name}={value}: the run {past}{hint}")
    saved_files = config.get("include", "")
    files = include_digests(settings.include)
    if re.sub(r":[^,:]*", "", saved_files) != re.sub(r":[^,:]*", "", files):
        raise InputError(
            f"cannot resume with the included files {files or 'none'}: the run had {saved_files or 'none'}"
        )
    if not (defers_code and TRACES in config):
        check_resumed_code(settings, config, {})
    if saved["rounds"] == settings.rounds:
        return
    for name in (name for name in PRIVACY if getattr(settings, name)):
        raise InputError(
            f"cannot resume with --rounds={settings.rounds}: the run had {saved['rounds']}, on which the noise of "
            f"--{name} depends"
        )
    for name in SCHEDULE_SETTINGS:
        if name in settings.used and build_schedule(getattr(settings, name)).stretches:
            raise InputError(
                f"cannot resume with --rounds={settings.rounds}: the run had {saved['rounds']}, over which its "
                f"{name} {getattr(settings, name)!r} is stretched"
            )


def check_resumed_code(settings: Record, config: Mapping[str, Any], traces: TraceRecord) -> None:
    """Raise `InputError` if the user's code has changed since a run began; `traces` is today's record, or empty."""
    comparison = compare_traces([(config[TRACES], traces)] if TRACES in config else [], [settings])
    stored_files = config.get("include", "").split(",")
    files = list_included_files(settings.include)
    edited = [file for file in files if f"{file.name}:{file.identity.digest}" not in stored_files]
    records = [(code, read_record(code, config)) for code in (*edited, *list_code(settings.values()))]
    try:
        for warning in check_code(records, comparison, "since the run began", tolerates_opaque=True):
            warn_user(warning)
    except InputError as error:
        raise InputError(f"cannot resume: {error}") from None


def ignore_rounding(metadata: Mapping[str, Any], saved: Mapping[str, Any]) -> dict[str, Any]:
    """Give a run's metadata the `saved` digests of those arrays that another processor has only rounded otherwise."""
    frozen = dict(metadata.get("frozen", {}))
    for model, digest in saved.get("frozen", {}).items():
        stored = saved.get("frozen_values", {}).get(digest)
        present = metadata.get("frozen_values", {}).get(frozen.get(model))
        if stored and present and Fingerprint(*present).matches(stored):
            frozen[model] = digest
    data, graph = metadata["digest"].split(",")
    if DEPENDS_ON_PROCESSOR in metadata["inputs"] and not metadata["files"]:  # then the settings determine the data
        data = saved.get("digest", data).partition(",")[0]
    return {**metadata, "frozen": frozen, "digest": f"{data},{graph}"}


def find_moved_files(settings: Record, config: Mapping[str, Any]) -> dict[str, str]:
    """Return setting → saved value for each setting that may have changed only because a file has moved.

    The contents of the files are not read.
    """
    data = config.get("data", {})
    saved = config["flags"]
    files = ("dataset", "reference_dataset", "extra_test")
    names = [name for name in files if saved[name] in data.get("files", ())]
    if "digest" in data and _strip_graph_paths(saved["topology"]) == _strip_graph_paths(settings.topology):
        names.append("topology")
    if _profile_names(saved["clock"]) == _profile_names(settings.clock):
        names.append("clock")
    if weight_files(saved).keys() == weight_files(settings.values()).keys():
        names.append("weights")
    if index_file(saved["partition"]) and index_file(settings.partition):
        names.append("partition")
    return {name: saved[name] for name in names if saved[name] != getattr(settings, name)}


def _profile_names(clock: str) -> list[str]:
    """Split a value of `--clock` into its hardware profiles, and shorten each file path to the file's name."""
    files = profile_files(clock)
    return [Path(part).name if part in files else part for part in clock.split("+")]


def _strip_graph_paths(topology: str) -> str:
    return re.sub(r"(edges|graph|matrix):[^+]*", r"\1:", topology)


def check_data(settings: Record, metadata: Mapping[str, Any], config: Mapping[str, Any]) -> str:
    """Refuse to resume a run on other data or on another graph.

    Args:
      settings: settings with which to resume the run.
      metadata: the experiment's metadata; see `Experiment.facts`.
      config: content of the run's `config.json`.

    Returns:
      A note for the user on the input files that have moved but are unchanged; empty if there are none.

    Raises:
      InputError: the data or the graph have changed since the run began, or this version reads them differently.
    """
    saved = _read_saved_data(config)
    metadata = ignore_rounding(metadata, saved)
    for former, path in zip(*map(auxiliary_files, (config["flags"], settings.values())), strict=True):
        if path in metadata["files"] and saved["files"].get(former) != metadata["files"][path]:
            same = Path(path).name == Path(former).name
            change = "has changed since the run began" if same else f"is not {former}, with which the run began"
            raise InputError(f"cannot resume: {path} {change}; bring the old file back")
    frozen = metadata.get("frozen", {})
    if changed := [model for model, former in saved.get("frozen", {}).items() if frozen.get(model) != former]:
        raise InputError(f"cannot resume: {changed_parameters_message(changed[0])}")
    if "digest" not in saved and not {*saved.get("files", {}).values()} <= {*metadata["files"].values()}:
        raise InputError("cannot resume: a data file has changed since the run began; bring the old data back")
    if saved.get("digest", metadata["digest"]) == metadata["digest"]:
        if is_divided_differently(config, settings, metadata):
            raise InputError(f"cannot resume: {explain_other_division(config)}")
        return "; ".join(
            f"{getattr(settings, name)} has the content of {former}, with which the run began"
            for name, former in find_moved_files(settings, config).items()
        )
    contents = [sorted(data["files"].values()) for data in (saved, metadata)]
    if predates_corrections(config) and contents[0] == contents[1] and not config.get("objects"):
        correction = describe_misreading(config, changed_reading(saved, metadata))
        raise InputError(f"cannot resume: {explain_refusal(config, correction)}")
    if metadata["digest"].split(",")[0] != saved["digest"].split(",")[0]:
        if settings.dataset in metadata["files"] and contents[0] == contents[1]:
            same_files = "the same files give other inputs, targets, owners or reference examples"
            change = changed_reading(saved, metadata) or same_files
            raise InputError(
                f"cannot resume: --dataset={settings.dataset} is no longer read as when the run began, because "
                f"{change}; begin a new run in another --output_dir"
            )
        counts = (
            f"{data['examples'].get('reference', '?')} reference and {data['examples'].get('test', '?')} test "
            f"examples, {data['outputs']} outputs, inputs {data['inputs']['shape']}"
            for data in (saved, metadata)
        )
        raise InputError(
            f"cannot resume: the content of --dataset={settings.dataset} has changed since the run began "
            f"(then {'; now '.join(counts)}); bring the old data back, or begin a new run in another --output_dir"
        )
    raise InputError(
        f"cannot resume: the graph of --topology={settings.topology} has changed since the run began; "
        "bring the old file back, or begin a new run in another --output_dir"
    )


def _read_saved_data(config: Mapping[str, Any]) -> dict[str, Any]:
    return {**config["data"], "files": list_file_digests(config)}


def check_files(settings: Record, config: Mapping[str, Any]) -> None:
    """Raise `InputError` if the data of a finished run have changed; missing files are not an error."""
    saved = _read_saved_data(config)
    try:
        changed = [path for path, digest in file_digests(settings).items() if digest not in saved["files"].values()]
    except OSError, InputError, KeyError:
        return
    if changed:
        raise InputError(
            f"cannot resume: the data in {changed[0]} have changed since the run; bring the old data back, or begin a "
            "new run in another --output_dir"
        )
    if not predates_corrections(config) and may_hide_changes(settings, config):
        check_stored_data(settings, saved["digest"], "since the run")


def check_traffic(experiment: Experiment, snapshot: Snapshot, last: Evaluation, config: Mapping[str, Any]) -> None:
    """Raise `InputError` if this version counts the traffic of a resumed run differently."""
    message_bytes = experiment.simulation.message_bytes
    total = accounting.count_bytes(snapshot.messages, message_bytes, experiment.problem.network).total
    if total != last.bytes.total:
        text = f"the messages until round {last.round:,} counted as {last.bytes.total:,} bytes instead of {total:,}"
        raise InputError(f"cannot resume: {explain_refusal(config, describe_misreading(config, text))}")
