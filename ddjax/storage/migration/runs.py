"""Translation of the `config.json` of a run, alone or in a sweep.

A run without a `revision` is from commit 9ea86058 or earlier. Commit ff833ea3 has the revision 1, ca758137 has 2, and
294d11f4 has 3. From 0.4 on, the revision of release 0.x is x.
"""

import contextlib
import dataclasses
import json
import math
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from ddjax.data.quadratics import DEPENDS_ON_PROCESSOR
from ddjax.errors import InputError
from ddjax.experiments.construction.experiment import Experiment
from ddjax.experiments.construction.implied import derive
from ddjax.experiments.construction.pretrained import list_models
from ddjax.experiments.construction.rules import imply_again
from ddjax.experiments.file_names import CONFIG
from ddjax.models import ADAPTERS
from ddjax.models.linear import LINEAR_MODELS
from ddjax.models.origins import is_pretrained, resolve_place
from ddjax.registry import BoundSpec, NamedObject
from ddjax.settings.parameters import ADDED_SETTINGS, list_selected_entries, select_parameters
from ddjax.settings.record import DEFAULTS, Decision, Origin, Record, is_automatic
from ddjax.settings.settings import Settings
from ddjax.simulation.migration import has_first_layout
from ddjax.storage.migration.defaults import (
    CONSTANT_RATE,
    find_earlier_defaults,
    has_halved_limit,
    keep_dense_draws,
    keep_whole_reference,
    name_earlier_time_constants,
)
from ddjax.storage.migration.names import rename_settings
from ddjax.storage.migration.origins import ORIGIN, has_first_format, read_origin
from ddjax.storage.stored_settings import fill_flags, list_default_flags, list_origins, store_settings
from ddjax.version import FORMAT

# Settings of --consensus=gradient. The first format accepted them with the other rules, where they have no effect.
_OF_GRADIENT = {"consensus_step_size": 0.0, "consensus_step_size_schedule": "constant"}
# Settings that `add_setting` could replace until commit ca758137.
_REPLACEABLE = {"recommended", "debug", "coin_probability", "memory_step_size", "update_clipping_norm", "concurrency"}
_REPLACEABLE |= {"buffer_size", "staleness_weight", "deadline", "over_selection", "views", "fit_iterations"}
_REPLACEABLE |= {"gradient_noise", "l1_penalty", "nonconvex_penalty", "client_epsilon"}
# Keys of the metadata that mark a run of commit 1987c40 or earlier, and one of commit 0fe83f4 or earlier.
OLD_MODELS, OLD_INPUTS = "legacy_models", "legacy_inputs"


def load_stored_config(folder: Path) -> dict[str, Any]:
    """Return the record of a run as its version wrote it; empty if it is missing or damaged."""
    try:
        return {**json.loads((folder / CONFIG).read_text("utf-8"))}
    except OSError, ValueError, TypeError:
        return {}


def upgrade_config(stored: Mapping[str, Any]) -> dict[str, Any]:
    """Return today's form of the content of a `config.json`.

    Settings that did not exist get their defaults. A translated record also has its `Release`. Its `data` are empty if
    it has the first format.

    Raises:
      InputError: a later release wrote the record.
    """
    origin = read_origin(stored, stored["flags"])
    config = dict(stored) if "format" in stored else _translate_config(stored, origin.defaults)
    if "origins" not in config:
        config |= {**_record_origins(config, origin.defaults), "format": FORMAT, ORIGIN: origin._asdict()}
        config.pop("picked")
    earlier = {
        **keep_whole_reference(config["flags"], config["revision"]),
        **keep_dense_draws(config["flags"], config["revision"]),
    }
    if earlier:
        origins = list_origins({name: Decision(value, Origin.STORED) for name, value in earlier.items()})
        config |= {"flags": config["flags"] | earlier, "origins": config["origins"] | origins}
    config = fill_flags(config)
    config["flags"] |= name_earlier_time_constants(config["flags"])
    config["flags"]["adapters"] = _bind_adapters(config["flags"]["adapters"])
    return config


def _record_origins(config: Mapping[str, Any], release: int) -> dict[str, Any]:
    """Make the record of a run of the third format, which stored its request, and in `picked` a part of the rest."""
    defaults = list_default_flags()
    flags = defaults | config["flags"]
    if has_halved_limit(flags, release, config):
        flags["polyak_limit"] /= 2
    decisions = {name: Decision(x, Origin.STORED) for name, x in flags.items() if x != defaults.get(name)}
    picked = dict(config["picked"])
    if release <= 6 and not flags["learning_rate"] and config["data"].get("task") != "regression":
        picked.setdefault("learning_rate", CONSTANT_RATE)
    if flags["parameters_every"]:  # the step size of the second mixer was not stored
        picked.pop("choco_step_size", None)
    derived = {name: derive(value, f"ddjax 0.{config['revision']} chose it") for name, value in picked.items()}
    with contextlib.suppress(InputError):  # the run has a component of the user's, which no reader imports
        return store_settings(imply_again(Record().update(decisions)).update(derived))
    decisions |= derived
    values = {name: None if is_automatic(name, value) else value for name, value in (flags | picked).items()}
    return {"flags": values, "origins": list_origins(decisions), "ignored": {}}


def _translate_config(stored: Mapping[str, Any], release: int) -> dict[str, Any]:
    config = {"revision": 0, "include": "", "picked": {}, **stored}
    flags = list_default_flags() | upgrade_flags(config["flags"])
    if config["revision"] < 3:
        flags |= reset_replaced_settings(flags)
    data = config["data"] = _translate_metadata(stored, flags, release)
    flags |= find_earlier_defaults(flags, release, config)
    if data.get(OLD_MODELS) and flags["adapters"].startswith("lora:"):
        flags["adapters"] = f"legacy_{flags['adapters']}"
    # A user's model had no say in the preprocessing, even if it had an embedding or its own weights.
    has_code = config["include"] or config.get("objects")
    if data.get(OLD_INPUTS) and has_code and not (flags["standardize"] or data["inputs"]["tokens"]):
        flags["standardize"] = data["standardized"]["inputs"]["how"]
    if "identities" not in config and (identities := translate_hashes(config)):
        config["identities"] = identities
    return config | {"flags": flags}


def upgrade_flags(flags: Mapping[str, Any]) -> dict[str, Any]:
    """Translate the settings of a run in the first or the second format; `None` marks an unused setting.

    Examples:
      >>> upgrade_flags({"algorithm": "fedmd", "client_fraction": 0.5})
      {'algorithm': 'server_distillation', 'participation': 0.5}
    """
    values = rename_settings(flags)
    if not has_first_format(values):
        return values
    if values.get("algorithm") == "fedmd":
        values["algorithm"] = "server_distillation"
    if values.get("consensus") in ("tracking", "neighbors"):
        values |= {name: default for name, default in _OF_GRADIENT.items() if values.get(name)}
    return values


def reset_replaced_settings(flags: Mapping[str, Any]) -> dict[str, Any]:
    """Return the defaults of the built-in settings whose stored values are those of a user's `add_setting`.

    Until ca758137, such a setting replaced ddjax's in every run. Only the runs whose entry took it got its value.
    """
    if not (names := ADDED_SETTINGS.keys() & _REPLACEABLE & flags.keys()):
        return {}
    sources = {name for entry, _ in list_selected_entries(flags) for name in entry.settings.values()}
    parameters = {field.name for field in select_parameters(Settings, flags).values()}
    idle = (name for name in names - parameters if name not in sources or flags[name] == ADDED_SETTINGS[name].default)
    return {name: DEFAULTS[name] for name in idle if flags[name] is not None}


def _translate_metadata(stored: Mapping[str, Any], flags: Mapping[str, Any], release: int) -> dict[str, Any]:
    """Add to the metadata how the models were built and how their inputs were prepared."""
    if "data" not in stored:
        return {}
    revision = stored.get("revision", 0)
    data = {OLD_MODELS: "revision" not in stored, OLD_INPUTS: "revision" not in stored, **stored["data"]}
    inputs = data["inputs"] = dict(data.get("inputs", {}))
    if release <= 6:
        inputs["keeps_jpeg_padding"] = True
    # Runs have recorded this only since 0.6.
    if flags["dataset"].partition(":")[0] == "quadratic" and not data.get("files"):
        inputs[DEPENDS_ON_PROCESSOR] = True
    if data[OLD_MODELS]:
        names = filter(is_pretrained, list_models(flags))
        records = {name: {"place": resolve_place(name), "digests": {}, "prefix": ""} for name in names}
        records |= data.get("pretrained", {})
        data["pretrained"] = {name: record | {"stated_colors": True} for name, record in records.items()}
    # The digest covers the inputs as they are prepared, so only the digests of the files can be compared if this
    # version pads the reference set differently, or keeps large inputs sparse.
    count = sum(number for number in data.get("examples", {}).values() if type(number) is int)
    is_large = flags["models"] in LINEAR_MODELS and 8 * count * math.prod(inputs.get("shape", ())) >= 2**30
    is_now_sparse = revision < 2 and is_large
    has_new_padding = not revision and flags["reference_dataset"] and inputs.get("padding")
    if is_now_sparse or has_new_padding:
        data.pop("digest", None)
    return data


def translate_hashes(config: Mapping[str, Any]) -> dict[str, dict[str, str]]:
    """Return the `identities` for the hashes of code that 0.4 stored, which today's hashes cannot be compared with."""
    hashes = config.get("code", {})
    return {label: {"digest": digest} for label, digest in hashes.items() if " of the " not in label}


def _bind_adapters(spec: str) -> str:
    """Attach the adapters of commit 1987c40 to their name, which no registry has."""
    if not re.fullmatch(r"legacy_lora:.*", spec):
        return spec
    entry = dataclasses.replace(ADAPTERS.own["lora"], name="legacy_lora", build=_make_peft_adapters)
    return BoundSpec(spec, [NamedObject(ADAPTERS, entry)])


def _make_peft_adapters(rank: int) -> Any:
    from ddjax.extensions.pytorch.adapters import with_lora  # needs PyTorch

    return lambda module, is_drawn: with_lora(module, is_drawn, rank, peft_only=True)


def upgrade_state(experiment: Experiment, checkpoint: Path, state: Any) -> Any:
    """Translate the state from a `checkpoint`; in the first format, gossip learning counted ages in steps."""
    if experiment.record.algorithm != "gossip" or not has_first_layout(checkpoint):
        return state
    return state._replace(age=state.age * experiment.population.batch_size)
