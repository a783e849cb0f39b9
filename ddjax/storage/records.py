"""Builds what a run writes to its files: its settings, the table rows for each evaluation, and a summary."""

import functools
import platform
from collections.abc import Mapping
from importlib.metadata import version
from typing import Any

import jax

from ddjax.algorithms import ALGORITHMS
from ddjax.algorithms.consensus.rule import ConsensusRule
from ddjax.backend.accelerators import describe_backend
from ddjax.backend.plan import follow_plan, store_plan
from ddjax.errors import InputError
from ddjax.experiments.construction import execution
from ddjax.experiments.construction.experiment import Experiment
from ddjax.experiments.construction.inputs import device_groups
from ddjax.experiments.result_rows import find_scored_server_model
from ddjax.experiments.weaknesses import describe_weaknesses
from ddjax.learning.population import find_training_chunk
from ddjax.models import MODELS
from ddjax.models.build import resolve_convolution
from ddjax.networks.topology import name_mixing_strategy
from ddjax.settings.extensions import include_digests
from ddjax.settings.measurements import enabled_measurements
from ddjax.settings.objects import object_digests, record_identities
from ddjax.settings.parameters import list_selected_entries
from ddjax.settings.record import Record
from ddjax.settings.titles import algorithm_title
from ddjax.simulation import Evaluation
from ddjax.storage.changes.trace_changes import TRACES
from ddjax.storage.changes.traces import trace_users_code
from ddjax.storage.files import csv_text
from ddjax.storage.publishing import add_data_digests, record_data_digests, remove_private_facts
from ddjax.storage.stored_settings import SECRET_NOISE, store_settings
from ddjax.version import FORMAT, REVISION, __version__

_NAMED = 100  # devices whose owners `config.json` names; `devices.csv` names all
_find_version = functools.cache(version)


def build_config(experiment: Experiment, is_stored: bool = True) -> dict:
    """Return the content of `config.json`: all settings as run, dataset metadata, versions and backend.

    Only a run that `is_stored` spends time on the fingerprints of the user's code.
    """
    settings = experiment.record
    metadata = experiment.facts.copy()
    if "owners" in metadata:
        owners = metadata["owners"] = metadata["owners"].copy()
        owners["devices"] = _abbreviate_names(owners["devices"])
        owners["new_devices"] = _abbreviate_names(owners["new_devices"])
    title = "" if ALGORITHMS.is_builtin(experiment.record.entry.name) else algorithm_title(settings.algorithm)
    config = {
        **store_settings(settings),
        **({SECRET_NOISE: True} if experiment.secret is not None else {}),
        **({"title": title} if title not in ("", settings.algorithm) else {}),  # a report never imports the user's code
        **_describe_own_entries(settings),
        **({"scored_server_model": str(name)} if (name := find_scored_server_model(settings)) else {}),
        **({"warnings": warnings} if (warnings := [*describe_weaknesses(experiment)]) else {}),
        **({"convolution": convolution} if (convolution := _find_convolution(experiment)) else {}),
        "include": include_digests(settings.include),
        **({"objects": objects} if (objects := object_digests(settings.values())) else {}),
        **({"identities": identities} if (identities := record_identities(settings.values())) else {}),
        **({TRACES: traces} if is_stored and (traces := trace_users_code(experiment)) else {}),
        "data": metadata,
        "plan": describe_plan(experiment),
        "revision": REVISION,
        "format": FORMAT,
        **describe_environment(),
    }
    return remove_private_facts(config, experiment)


def build_full_config(experiment: Experiment, is_stored: bool = True) -> dict:
    """Return `build_config` with all digests of the data, for a run in memory or with the known seed of a sweep."""
    return add_data_digests(build_config(experiment, is_stored), record_data_digests(experiment))


def _describe_own_entries(settings: Record) -> dict[str, Any]:
    """Return the title of a user's consensus rule, and the entry to which each of the user's parameters belongs."""
    entries = [entry for entry, registry in list_selected_entries(vars(settings)) if entry.name not in registry.own]
    owners = {name: entry.name for entry in entries for name in entry.declared}
    titles = [entry.title for entry in entries if isinstance(entry, ConsensusRule) and entry.title]
    return ({"parameter_owners": owners} if owners else {}) | ({"rule_title": titles[0]} if titles else {})


def _abbreviate_names(names: list[str]) -> list[str]:
    if len(names) > _NAMED:
        return [*names[:_NAMED], "…"]
    return list(names)


def _find_convolution(experiment: Experiment) -> str:
    """Return the name of the implementation of convolutions that runs; empty if no model has a convolution."""
    settings = experiment.record
    names = [group.model for group in device_groups(settings)]
    if settings.proxy:
        names.append(settings.proxy)
    with follow_plan(experiment.simulation.plan), execution.precision_scope(settings):
        return resolve_convolution(settings.convolution) if any(MODELS[name].convolutional for name in names) else ""


def describe_plan(experiment: Experiment) -> dict[str, Any]:
    """Return the execution plan of a run, with what it has decided for the run's models and graph.

    A chunk of `None` means as many devices as fit into an eighth of the plan's memory.
    """
    simulation = experiment.simulation
    population = experiment.population
    with jax.set_mesh(simulation.mesh), follow_plan(simulation.plan):
        chunks = [find_training_chunk(population, group) for group in population.groups]
        mixing = name_mixing_strategy(simulation.problem.network) if simulation.message_bytes.peer else None
    decisions = {
        "chunks": chunks,
        "micro_batches": [group.learner.micro_batch for group in population.groups],
        "convolution": _find_convolution(experiment) or None,
        "mixing": mixing,
    }
    return decisions | store_plan(simulation.plan)


def describe_environment() -> dict:
    """Return the versions of packages, JAX's options for random numbers, and the backend."""
    return {"versions": package_versions(), "prng": read_prng_options(), **describe_backend()}


def read_prng_options() -> dict[str, Any]:
    """Return the options of JAX that determine which random numbers a seed gives."""
    names = "jax_default_prng_impl", "jax_threefry_partitionable", "jax_random_seed_offset"
    samplers = "jax_random_normal_mode", "jax_high_dynamic_range_gumbel", "jax_legacy_random_uniform"
    return {name: jax.config.values.get(name) for name in (*names, *samplers)}


def check_prng_options(stored: Mapping[str, Any], options: Mapping[str, Any]) -> None:
    """Raise `InputError` if a `stored` run or sweep began with other `options`, if it has recorded any."""
    for name, value in stored.get("prng", {}).items():
        if None not in (value, options[name]) and options[name] != value:  # a version of JAX may lack an option
            raise InputError(
                f"cannot continue with {name}={options[name]}, which gives other random numbers than those of the "
                f"stored results; set the environment variable {name.upper()}={value}, or name a new folder"
            )


def package_versions() -> dict[str, str]:
    """Return the versions of Python and of each package that affects results."""
    packages = ("jax", "jaxlib", "flax", "optax", "numpy", "networkx")
    return {"python": platform.python_version(), "ddjax": __version__} | {
        name: _find_version(name) for name in packages
    }


def measurement_tables(experiment: Experiment, last: Evaluation) -> dict[str, str]:
    """Return file name → CSV text for each measurement after training that writes a table of its own."""
    return {
        f"{entry.name}.csv": csv_text(entry.table(experiment, last.measured[spec]))
        for spec, entry, _ in enabled_measurements(experiment.record)
        if entry.table
    }
