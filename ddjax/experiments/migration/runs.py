"""Translation of the runs that earlier releases stored: their flags, their records and their checkpoints.

A run without a `revision` in its `config.json` is from commit 9ea86058 or earlier. Commit ff833ea3 has the revision 1,
and ca758137 has 2. A resumed run keeps the revision with which it began.
"""

import dataclasses
import json
import math
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from ddjax.algorithms import ALGORITHMS
from ddjax.errors import InputError
from ddjax.experiments.construction.experiment import Experiment
from ddjax.experiments.construction.pretrained import list_models
from ddjax.experiments.file_names import CONFIG
from ddjax.experiments.migration.defaults import read_run_conventions
from ddjax.experiments.options.fields import builtin_fields
from ddjax.experiments.options.parameters import ADDED_SETTINGS, list_selected_entries, select_parameters
from ddjax.experiments.options.settings import Settings, replace_conventions
from ddjax.learning import Population
from ddjax.mixing import ATTACKS, MIXERS
from ddjax.models import ADAPTERS
from ddjax.models.hub import is_pretrained
from ddjax.models.hub_files import resolve_place
from ddjax.models.linear import LINEAR_MODELS
from ddjax.registry import BoundSpec, NamedObject

# A setting of today's `fedmd`. Flags without it are of the first format, whose `fedmd` was another algorithm.
_OF_SECOND_FORMAT = "distillation_epochs"
# Settings of --consensus=gradient. The first format accepted them with the other rules, where they have no effect.
_OF_GRADIENT = {"consensus_step_size": 0.0, "consensus_step_size_schedule": "constant"}

# Settings that `add_setting` could replace until commit ca758137.
_REPLACEABLE = {"recommended", "debug", "coin_probability", "memory_step_size", "update_clipping_norm", "concurrency"}
_REPLACEABLE |= {"buffer_size", "staleness_weight", "deadline", "over_selection", "views", "fit_iterations"}
_REPLACEABLE |= {"gradient_noise", "l1_penalty", "nonconvex_penalty", "client_epsilon"}
# Keys of the metadata that mark a run of commit 1987c40 or earlier, and one of commit 0fe83f4 or earlier.
_OLD_MODELS, _OLD_INPUTS = "legacy_models", "legacy_inputs"


def upgrade_flags(flags: Mapping[str, Any]) -> dict[str, Any]:
    """Translate the stored flags of a run, standalone or in a sweep, into the names and values of this version.

    The storage format is recognized by the names of the flags, because the first format (commit 442a648) recorded no
    version number. Settings that were introduced after the flags were stored are not added, because their defaults
    reproduce the older behaviour.

    A stored `learning_rate` of 0.05, the old default, is kept. The current default, 0, means that the rate is chosen
    automatically, and for regression the automatic rate may be below 0.05.

    Args:
      flags: setting → value, as stored in `config.json`, in `sweep.json` or in a row of `results.csv`; `None` or an
        empty text if a run does not use the setting.

    Returns:
      A new dictionary, equal to `flags` if `flags` is already in the current format.

    Examples:
      >>> upgrade_flags({"algorithm": "fedmd", "learning_rate": 0.05})
      {'algorithm': 'server_distillation', 'learning_rate': 0.05}
    """
    values = dict(flags)
    if _OF_SECOND_FORMAT in values:
        return values
    if values.get("algorithm") == "fedmd":
        values["algorithm"] = "server_distillation"
    if values.get("consensus") in ("tracking", "neighbors"):
        values |= {name: default for name, default in _OF_GRADIENT.items() if values.get(name)}
    return values


def load_stored_config(folder: Path) -> dict[str, Any]:
    """Return the record of a run as its version wrote it; empty if it is missing or damaged."""
    try:
        return {**json.loads((folder / CONFIG).read_text("utf-8"))}
    except (OSError, ValueError, TypeError):
        return {}


def upgrade_config(config: Mapping[str, Any]) -> dict[str, Any]:
    """Translate the content of a run's `config.json`; settings that did not exist then get their defaults."""
    revision = config.get("revision", 0)
    data = dict(config.get("data", {}))
    flags = Settings().values() | upgrade_flags(config["flags"])
    if revision < 3:
        flags |= reset_replaced_settings(flags)
    data |= {name: data.get(name, "revision" not in config) for name in (_OLD_MODELS, _OLD_INPUTS)}
    if data[_OLD_MODELS]:
        records = {
            name: {"place": resolve_place(name), "digests": {}, "prefix": ""}
            for name in list_models(flags)
            if is_pretrained(name)
        }
        records |= data.get("pretrained", {})
        data["pretrained"] = {name: record | {"stated_colors": True} for name, record in records.items()}
    # The digest covers the inputs as they are prepared, so only the digests of the files can be compared if this
    # version pads the reference set differently, or keeps large inputs sparse.
    inputs = data.get("inputs", {})
    examples = data.get("examples", {})
    count = sum(number for number in examples.values() if type(number) is int)
    is_large = flags["models"] in LINEAR_MODELS and 8 * count * math.prod(inputs.get("shape", ())) >= 2**30
    is_now_sparse = revision < 2 and is_large
    has_new_padding = not revision and flags["reference_dataset"] and inputs.get("padding")
    if is_now_sparse or has_new_padding:
        data.pop("digest", None)
    upgraded = {**config, "revision": revision, "flags": flags, **({"data": data} if "data" in config else {})}
    return upgraded | {"flags": flags | _translate_values(flags, upgraded)}


def reset_replaced_settings(flags: Mapping[str, Any]) -> dict[str, Any]:
    """Return the defaults of the built-in settings whose stored values are those of a user's `add_setting`.

    Until ca758137, such a setting replaced ddjax's in every run. Only the runs whose entry took it got its value.
    """
    if not (names := ADDED_SETTINGS.keys() & _REPLACEABLE & flags.keys()):
        return {}
    sources = {name for entry, _ in list_selected_entries(flags) for name in entry.settings.values()}
    parameters = {field.name for field in select_parameters(Settings, flags).values()}
    idle = (name for name in names - parameters if name not in sources or flags[name] == ADDED_SETTINGS[name].default)
    return {name: getattr(Settings, name) for name in idle if flags[name] is not None}


def _translate_values(values: Mapping[str, Any], config: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings with which this version builds the models and scales the inputs of a stored run."""
    data = config.get("data", {})
    changes = dict[str, Any]()
    if data.get(_OLD_MODELS, True) and (lora := re.fullmatch(r"(?:legacy_)?(lora:.*)", values["adapters"])):
        entry = dataclasses.replace(ADAPTERS.own["lora"], name="legacy_lora", build=_make_peft_adapters)
        changes["adapters"] = BoundSpec(f"legacy_{lora[1]}", [NamedObject(ADAPTERS, entry)])
    # A user's model had no say in the preprocessing, even if it had an embedding or its own weights.
    has_code = config.get("include") or config.get("objects")
    if data.get(_OLD_INPUTS) and has_code and not (values["standardize"] or data.get("inputs", {}).get("tokens")):
        changes["standardize"] = data.get("standardized", {}).get("inputs", {}).get("how", "")
    # With a user's loss, built-in models got unscaled inputs.
    inputs = data.get("inputs", {})
    if config.get("revision", 0) < 5 and inputs.get("as_given") and not (values["standardize"] or inputs["tokens"]):
        changes["standardize"] = data["standardized"]["inputs"]["how"]
    return changes


def _make_peft_adapters(rank: int) -> Any:
    from ddjax.models.pytorch.adapters import with_lora  # needs PyTorch

    return lambda module, is_drawn: with_lora(module, is_drawn, rank, peft_only=True)


def translate_settings(settings: Settings, config: Mapping[str, Any]) -> Settings:
    """Return the settings under which this version reads the state of a stored run as it was meant.

    `config` is the result of `upgrade_config`. The components of `settings` must be bound.
    """
    data = config.get("data", {})
    revision = config["revision"]
    changes = _translate_values(vars(settings), config)
    entry = ALGORITHMS.parse(settings.algorithm).entry
    split = {"keep_clients": not data.get(_OLD_INPUTS, True), "whole_owners": began_with_whole_owners(config)}
    changes["split_options"] = tuple(item for item in split.items() if not item[1])
    if data.get(_OLD_MODELS, True) and entry is ALGORITHMS.own["fedbn"]:
        changes["algorithm"] = ALGORITHMS.vary(settings.algorithm, build=_build_fedbn_by_shapes)
    if revision < 2 and not ALGORITHMS.is_builtin(entry.name):  # such presets had no effect, and would change the data
        names = {name for name, field in builtin_fields(Settings).items() if field.section == "Data"}
        names |= {"devices", "models", "rounds", "seed"}
        presets = {
            kind: {n: x for n, x in getattr(entry, kind).items() if n not in names} for kind in ("fixed", "defaults")
        }
        changes["algorithm"] = ALGORITHMS.vary(settings.algorithm, **presets)
    # New runs with too few messages for a robust rule or for an attack are refused, but a stored run must continue.
    mixer = MIXERS.parse(settings.mixing).entry
    if may_lack_messages(config):
        changes["mixing"] = MIXERS.vary(
            settings.mixing,
            build=lambda *arguments, **options: mixer.build(*arguments, **options)._replace(fewest=1),
            fewest=lambda *arguments: 1,
        )
    if not revision and settings.liars and ATTACKS.parse(settings.liars).entry.fewest > 1:
        changes["liars"] = ATTACKS.vary(settings.liars, fewest=1)
    return replace_conventions(dataclasses.replace(settings, **changes), read_run_conventions(config))


def began_with_whole_owners(config: Mapping[str, Any]) -> bool:
    """Return whether a run's training devices and new devices have disjoint owners; in de43cb1, they did not."""
    return not config["flags"]["new_devices"] or config.get("data", {}).get("owners", {}).get("whole", False)


def may_lack_messages(config: Mapping[str, Any]) -> bool:
    """Return whether a run began before ddjax checked that its robust aggregation rule gets enough messages."""
    if not (config.get("data", {}).get(_OLD_INPUTS) and config["flags"]["mixing"].partition(":")[0] in MIXERS.own):
        return False
    choice = MIXERS.parse(config["flags"]["mixing"])
    return choice.entry.fewest(*choice.arguments) > 1


def _build_fedbn_by_shapes(population: Population, **options: Any) -> Any:
    """Build FedBN so that every layer of vectors stays on the devices, which determines the arrays of its state."""
    groups = [group._replace(learner=group.learner._replace(normalization=None)) for group in population.groups]
    return ALGORITHMS.own["fedbn"].build(dataclasses.replace(population, groups=tuple(groups)), **options)


def keep_origin(config: dict[str, Any], saved: Mapping[str, Any]) -> None:
    """Copy into the new `config` of a resumed run with which release, and with which defaults, the run began."""
    config["revision"] = saved["revision"]
    replaced = [*saved.get("replaced_defaults", ())]
    step_size = saved.get("picked", {}).get("choco_step_size")
    if step_size and step_size != config["picked"].get("choco_step_size", step_size):
        replaced.append({"rounds": saved["flags"]["rounds"], "choco_step_size": step_size})
    config |= {"replaced_defaults": replaced} if replaced else {}
    config["data"] |= {name: True for name in (_OLD_MODELS, _OLD_INPUTS) if saved.get("data", {}).get(name, True)}


def find_stored_array(name: str) -> list[str]:
    """List the paths under which earlier releases may have stored an array of a checkpoint."""
    return [
        re.sub(r"(optimizer\[0\])", r"\1.sum_of_squares", name, count=1),  # the server's adagrad was that of Optax
        name.replace(".optimizer", ".optimizer[1]", 1),  # the weight decay came first in the optimizer
        re.sub(r"(messages\..*) as \w+", r"\1", name),  # the messages of a method had no dtype
    ]


def is_optional_array(experiment: Experiment, name: str) -> bool:
    """Return whether an array of a method's checkpoint may differ between an earlier release and this version.

    Only studies read the counts, and they have no checkpoints. MARINA computes the gradients that it lacks.
    """
    changed = r"\.state\.counts|messages\."
    if experiment.settings.algorithm == "marina":
        changed += "|last_gradient"
    return "method" in experiment.resolved.entry.traits and bool(re.search(changed, name))


def upgrade_state(experiment: Experiment, state: Any) -> Any:
    """Convert an algorithm's state from the first storage format (commit 442a648) to the current format.

    Raises:
      InputError: the state is that of gossip learning, and the ages of its models cannot be converted from optimizer
        steps to examples.
    """
    if experiment.settings.algorithm != "gossip":
        return state
    if experiment.population.local_epochs or not experiment.population.batch_size:
        raise InputError(
            "cannot resume: the checkpoint has the ages of the models in optimizer steps, but with --local_epochs or "
            "--batch_size=0 gossip needs them in examples; begin a new run in another --output_dir"
        )
    return state._replace(age=state.age * experiment.population.batch_size)
