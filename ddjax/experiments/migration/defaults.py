"""The `Conventions` of each release, which the work that it began keeps.

They depend on the data, so they are no part of a run's name, and a folder has to record them.
"""

import math
from collections.abc import Iterable, Mapping
from typing import Any

from ddjax.data.reading_rules import OLDEST_RULES, ReadingRules
from ddjax.errors import InputError
from ddjax.experiments.options.conventions import Conventions

_UNTIL_0_11 = Conventions(
    compresses_baselines=False, fits_matrices=False, rounds_to_quantiles=False, charges_views=False
)
_UNTIL_0_10 = _UNTIL_0_11._replace(
    reading=ReadingRules(ignores_case_of_categories=False, adapts_reference=False, scales_by_own_inputs=False)
)
_UNTIL_0_8 = _UNTIL_0_10._replace(uniform_start=True, adapts_choco_step=False, reads_graph_declarations=False)
_BY_RELEASE = {  # the oldest first; the releases before it had the same conventions
    "0.5": _UNTIL_0_8._replace(
        reading=OLDEST_RULES,
        rate_basis="task",
        marks_words=False,
        samples_disagreement=False,
        limits_optax_sgd=False,
        skips_hidden_files=False,
        sorts_nodes_by_number=False,
    ),
    "0.6": _UNTIL_0_8._replace(
        reading=OLDEST_RULES._replace(
            finds_class_level=True,
            allows_missing_header=True,
            opens_named_files=True,
            resamples_audio=True,
            recognizes_leaf_inputs=True,
            assembles_tfds=True,
        ),
        rate_basis="devices",
        sorts_nodes_by_number=False,
    ),
    "0.7": _UNTIL_0_8._replace(
        reading=_UNTIL_0_10.reading._replace(
            sorts_owners_by_number=False, reads_signals_as_tables=False, allows_checksum_suffixes=False
        ),
        sorts_nodes_by_number=False,
    ),
    "0.8": _UNTIL_0_8,
    "0.9": _UNTIL_0_10,
    "0.11": _UNTIL_0_11,
    "0.12": Conventions(),
}


def read_conventions(record: Mapping[str, Any]) -> Conventions:
    """Return the conventions of the work with this content of `config.json` or `sweep.json`.

    Raises:
      InputError: a later version of ddjax began the work.
    """
    release = _read_release(record)
    if release not in _BY_RELEASE:
        raise InputError(f"the stored work has the defaults of ddjax {release}; upgrade ddjax to open it")
    return _BY_RELEASE[release]


def read_run_conventions(config: Mapping[str, Any]) -> Conventions:
    """Return the conventions with which a stored run resumes, including the values that it has recorded."""
    inputs = config.get("data", {}).get("inputs", {})
    return read_conventions(config)._replace(
        recorded_rate=config.get("picked", {}).get("learning_rate"),
        earlier_rounds=config.get("flags", {}).get("rounds"),
        outputs_by_id="next_token" not in inputs or "outputs_by_id" in inputs,
    )


def record_conventions(conventions: Conventions) -> dict[str, Any]:
    """Return the entries of `config.json` and `sweep.json` that `read_conventions` reads."""
    release = _find_release(conventions)
    return {"earlier_defaults": release == "0.5", "defaults_of": release}


def choose_oldest(candidates: Iterable[Conventions]) -> Conventions:
    """Return those of the `candidates` that belong to the earliest release."""
    releases = {*map(_find_release, {*candidates})}
    return next((conventions for release, conventions in _BY_RELEASE.items() if release in releases), Conventions())


def describe_conventions(conventions: Conventions) -> str:
    """Return a note for a sweep that continues with these conventions; empty if they are those of new work."""
    if conventions == Conventions():
        return ""
    release = _find_release(conventions)
    return f"note: the stored sweep keeps the defaults of ddjax {release} for its algorithms and for reading its data"


def name_relevant_defaults(config: Mapping[str, Any]) -> dict[str, str]:
    """Return topic → rule, for each default that concerns a stored run and has changed between releases."""
    conventions = read_conventions(config)
    data = config.get("data", {})
    inputs = data.get("inputs", {})
    rules = {}
    if inputs.get("tokens") and "next_token" not in inputs and "tokenizer" not in inputs:
        rules["ddjax defaults for texts"] = str(conventions.marks_words)
    if "choco_step_size" in config.get("picked", {}):
        rules["ddjax defaults for CHOCO"] = str(conventions.adapts_choco_step)
    if "learning_rate" in config.get("picked", {}):
        if config["flags"]["optimizer"] not in ("sgd", "momentum", "nesterov"):
            rules["ddjax defaults for optimizers"] = str(conventions.rate_basis != "task")
        elif data.get("task") != "classification" or math.prod(inputs.get("shape", ())) > 32 * 32 * 3:
            rules["ddjax defaults for SGD"] = conventions.rate_basis
    flags = config.get("flags", {})
    if flags.get("algorithm") in ("distillation", "async_distillation") and flags.get("consensus") == "gradient":
        rules["ddjax defaults for the start of estimates"] = str(conventions.uniform_start)
    return rules


def _read_release(record: Mapping[str, Any]) -> str:
    return record.get("defaults_of", "0.5" if record.get("earlier_defaults", True) else "0.6")


def _find_release(conventions: Conventions) -> str:
    general = conventions._replace(recorded_rate=None, earlier_rounds=None, outputs_by_id=True)
    return next(release for release, candidate in _BY_RELEASE.items() if candidate == general)
