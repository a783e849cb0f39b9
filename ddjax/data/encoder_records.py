"""The records in which files of `ddjax features` name their encoders, and their comparison."""

import os
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from ddjax.errors import InputError
from ddjax.models.origins import Origin, TextOptions


def restore_origin(fields: Sequence[Any]) -> Origin:
    """Return the `Origin` whose fields were stored as JSON."""
    origin = Origin(*fields)
    digests = tuple((file, digest) for file, digest in origin.digests)
    return origin._replace(digests=digests, text_options=TextOptions(*origin.text_options))


def identify_encoders(source: Mapping[str, Any]) -> list[list[str]]:
    """Return the name and the version of each encoder of some features; empty if their `source` has no record."""
    record = source.get("feature_extractor", {})
    if "model" not in record:
        return []
    encoders = []
    for model, fields in [(record["model"], record.get("origin")), *record.get("further", ())]:
        if not fields:
            encoders.append([model, record.get("include", "")])
            continue
        origin = restore_origin(fields)
        name = os.path.basename(origin.place) if os.path.isabs(origin.place) else origin.place  # a folder may move
        options = origin.prefix, origin.text_options.lowercases, origin.text_options.pools_prefix
        encoders.append([name, str((origin.revision, origin.digests, *options))])
    return encoders


def check_encoders(path: str, encoders: list[list[str]], counterpart: str, expected: list[list[str]]) -> None:
    """Raise `InputError` if the features in `path` and in its `counterpart` come from different encoders."""
    if not (encoders and expected) or encoders == expected:
        return
    names, expected_names = (" + ".join(name for name, _ in side) for side in (encoders, expected))
    if sorted(encoders) == sorted(expected):
        cause = f"the encoders of {counterpart} in another order, {names} instead of {expected_names}"
    elif names == expected_names:
        cause = f"features of another version or prefix of {names} than {counterpart}"
    else:
        cause = f"features of another encoder than {counterpart}, {names} instead of {expected_names}"
    raise InputError(f"{path} has {cause}; compute both with the same arguments of `ddjax features`")


class FeatureExtractor(NamedTuple):
    """Record of how `ddjax features` computed a dataset's features, used to compute those of new examples.

    Attributes:
      model: name of a pretrained model, or of a PyTorch model in a Python file that was passed with `--include`.
      kind: type of the raw examples, such as `texts` or `images`.
      scale: value of a white pixel, or the largest amplitude that the audio format can store.
      raw: metadata of the raw examples, with the keys `inputs`, `columns` and `outputs`.
      options: values of `ReadOptions` with which the raw examples were read.
      origin: fields of the `Origin` of a pretrained model; empty for a model from `--include`.
      include: names and digests of the Python files that were passed with `--include`.
      further: name and origin of each further model, whose features follow those of `model`.
      widths: number of features of each model.
      raw_bytes: mean size of a raw example; 0 if it is unknown.
    """

    model: str
    kind: str
    scale: float
    raw: Mapping[str, Any]
    options: Mapping[str, Any]
    origin: Sequence[Any] = ()
    include: str = ""
    further: Sequence[Sequence[Any]] = ()
    widths: Sequence[int] = ()
    raw_bytes: float = 0

    def split(self) -> list[FeatureExtractor]:
        """Return an extractor for each of the models."""
        models = (self.model, self.origin), *self.further
        return [self._replace(model=model, origin=origin, further=()) for model, origin in models]


def list_encoders(inputs: Mapping[str, Any]) -> dict[str, int]:
    """Return short name → number of features, if the inputs with this description stem from several models."""
    record = inputs.get("feature_extractor", {})
    if not record.get("further"):
        return {}
    models = [record["model"], *(model for model, _ in record["further"])]
    names = [os.path.basename(os.path.normpath(model)) for model in models]
    if sum(record["widths"]) != inputs["shape"][-1]:
        raise InputError("the columns do not match the array feature_extractor; compute the features again")
    return dict(zip(names if len({*names}) == len(names) else models, record["widths"], strict=True))
