"""Records of a run's pretrained models, which ensure that the same models are used to predict and to resume the run."""

import contextlib
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from ddjax.errors import InputError
from ddjax.models import MODELS
from ddjax.models.origins import Origin, TextOptions, is_pretrained, pin_origins, resolve_place
from ddjax.registry import partition_spec
from ddjax.settings.record import Record


def record_models(settings: Record) -> dict[str, Any]:
    """Return the metadata `pretrained` of a run, with the `Origin` of each pretrained model; empty without any."""
    names = *list_models(settings.values()), settings.server_model, settings.second_model
    origins = {name: MODELS[name].pretrained.origin for name in names if is_pretrained(name)}
    records = {name: origin._asdict() | {"digests": dict(origin.digests)} for name, origin in origins.items()}
    return {"pretrained": records} if records else {}


@contextlib.contextmanager
def use_recorded(config: Mapping[str, Any], places: Mapping[str, str]) -> Iterator[None]:
    """Within the `with` block, build pretrained models as a stored run built them.

    Args:
      config: content of the run's `config.json`.
      places: for each model that has moved, its name in the stored run → its new folder or Hugging Face Hub name.
    """
    origins = {}
    for name, record in config.get("data", {}).get("pretrained", {}).items():
        origin = Origin(**record | {"digests": tuple(record["digests"].items())})
        origin = origin._replace(text_options=TextOptions(*origin.text_options))
        if name in places:
            origin = origin._replace(place=resolve_place(places[name]), revision="")
        elif not origin.revision and not Path(origin.place).is_dir() and Path(resolve_place(name)).is_dir():
            origin = origin._replace(place=resolve_place(name))  # the folder has moved along with the run
        origins[name] = origin
    with pin_origins(origins):
        yield


def find_new_places(stored: str, models: str) -> dict[str, str]:
    """Return stored name → new location, for each pretrained model that has moved since a stored run.

    Args:
      stored: setting `models` of the stored run.
      models: new value of that setting, with the same models in the same order. The number of devices per model may be
        left out.

    Raises:
      InputError: the two values differ in anything but the locations of pretrained models.
    """
    before, after = ([partition_spec(group) for group in text.split("+")] for text in (stored, models))
    pairs = [*zip(before, after, strict=False)]
    places = {old: new for (old, _, _), (new, _, _) in pairs if old != new}
    same_counts = len(before) == len(after) and all(new in ("", old) for (_, _, old), (_, _, new) in pairs)
    if not (same_counts and all(map(is_pretrained, [*places, *places.values()]))):
        raise InputError(
            f"--models={models} must repeat --models={stored} of the run, apart from new places of pretrained models "
            "such as ./folder"
        )
    return places


def list_models(flags: Mapping[str, Any]) -> list[str]:
    """List the names of the models of a run, followed by that of its proxy model, which may be empty."""
    return [*(partition_spec(group)[0] for group in flags["models"].split("+")), flags["proxy"]]
