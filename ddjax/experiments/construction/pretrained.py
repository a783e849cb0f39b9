"""Records of a run's pretrained models, which ensure that the same models are used to predict and to resume the run."""

import contextlib
import contextvars
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from ddjax.errors import InputError
from ddjax.experiments.options.settings import Settings
from ddjax.models.hub import is_pretrained, load_pretrained
from ddjax.models.hub_files import Origin, pin_origins, resolve_place

_legacy = contextvars.ContextVar("legacy", default=False)


def record_models(settings: Settings) -> dict[str, Any]:
    """Return the metadata that a run stores about its pretrained models.

    The key `legacy_models` holds the result of `is_legacy`. If the run has pretrained models, the key `pretrained`
    holds the location, revision and file digests of each.
    """
    origins = {name: load_pretrained(name).origin for name in _names(settings.values()) if is_pretrained(name)}
    records = {
        name: {"place": place, "revision": revision, "digests": dict(digests), "prefix": prefix}
        for name, (place, revision, digests, prefix, _) in origins.items()
    }
    return {"legacy_models": is_legacy()} | ({"pretrained": records} if records else {})


@contextlib.contextmanager
def use_recorded(config: Mapping[str, Any], places: Mapping[str, str]) -> Iterator[None]:
    """Within the `with` block, build pretrained models as a stored run built them.

    Args:
      config: content of the run's `config.json`.
      places: for each model that has moved, its name in the stored run → its new folder or Hugging Face Hub name.
    """
    facts, origins = config.get("data", {}), {}
    legacy = facts.get("legacy_models", True)
    for name in filter(is_pretrained, _names(config["flags"])):
        origin = Origin(resolve_place(name), prefix="", legacy=True)
        if model := facts.get("pretrained", {}).get(name):
            digests = tuple(model["digests"].items())
            origin = Origin(model["place"], model["revision"], digests, model["prefix"], legacy)
        if name in places:
            origin = origin._replace(place=resolve_place(places[name]), revision="")
        elif not origin.revision and not Path(origin.place).is_dir() and Path(resolve_place(name)).is_dir():
            origin = origin._replace(place=resolve_place(name))  # the folder has moved along with the run
        origins[name] = origin
    token = _legacy.set(legacy)
    try:
        with pin_origins(origins):
            yield
    finally:
        _legacy.reset(token)


def is_legacy() -> bool:
    """Return whether the run in the enclosing `use_recorded` block predates ddjax's records of pretrained models.

    Such a run keeps the older version's preprocessing, adapters, choice of local layers in FedBN, and handling of
    `--weights`, because its checkpoints and trained models depend on them.
    """
    return _legacy.get()


def adapter_spec(adapters: str) -> str:
    """Return the adapter specification to build: `adapters`, or its legacy LoRA variant if `is_legacy` is true."""
    return f"legacy_{adapters}" if is_legacy() and adapters.startswith("lora:") else adapters


def find_new_places(stored: str, models: str) -> dict[str, str]:
    """Return stored name → new location, for each pretrained model that has moved since a stored run.

    Args:
      stored: setting `models` of the stored run.
      models: new value of that setting, with the same models in the same order. The number of devices per model may be
        left out.

    Raises:
      InputError: the two values differ in anything but the locations of pretrained models.
    """
    before, after = ([group.partition(":") for group in text.split("+")] for text in (stored, models))
    pairs = [*zip(before, after, strict=False)]
    places = {old: new for (old, _, _), (new, _, _) in pairs if old != new}
    same_counts = len(before) == len(after) and all(new in ("", old) for (_, _, old), (_, _, new) in pairs)
    if not (same_counts and all(map(is_pretrained, [*places, *places.values()]))):
        raise InputError(
            f"--models={models} must repeat --models={stored} of the run, apart from new places of pretrained models "
            "such as ./folder"
        )
    return places


def _names(flags: Mapping[str, Any]) -> list[str]:
    return [*(group.partition(":")[0] for group in flags["models"].split("+")), flags["proxy"]]
