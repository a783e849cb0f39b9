"""The choice of the features that are a dataset's inputs, its target and its owner."""

from collections.abc import Iterable, Mapping
from typing import NamedTuple

from ddjax.data.labels import NEXT_TOKEN, join_names
from ddjax.data.registry import ReadOptions
from ddjax.errors import InputError, unknown_name_error
from ddjax.extensions.readers.tfds.metadata import Feature, PreparedDataset

Features = Mapping[str, Feature]


class Keys(NamedTuple):
    """Names of the features that are read; the target and the owner may be empty."""

    inputs: tuple[str, ...]
    target: str
    owner: str


def select_keys(options: ReadOptions, name: str, dataset: PreparedDataset) -> Keys:
    """Take the user's keys, or else the `supervised_keys`, or else the only features that can have a role.

    Raises:
      InputError: a feature is unknown or unsuitable, or its choice is unclear. The message calls the dataset `name`.
    """
    features = dataset.features
    is_further = options.unlabeled or options.new  # the user's keys may then be those of another dataset

    def find(keys: str) -> list[str]:
        for key in filter(None, keys.split("+")):
            if not _expand_groups([key], features) and not is_further:
                if nested := [feature for feature in features if feature.endswith(f"/{key}")]:
                    raise InputError(f"unknown feature of {name} {key!r}; did you mean {nested[0]!r}?")
                raise unknown_name_error(f"feature of {name}", key, features)
        return _expand_groups(keys.split("+"), features)

    if options.target_key and options.target_column and not is_further:
        raise InputError("--target_key and --target_column both name the target; give only one of them")
    inputs = find(options.input_key)
    targets = find(options.target_key or options.target_column)
    owners = [] if is_further else find(options.owner_key)
    needs_target = options.task != NEXT_TOKEN and not options.unlabeled
    if targets and options.task == NEXT_TOKEN:
        raise InputError("--task=next_token has no target feature; leave out --target_key")
    labels = [key for key, feature in features.items() if feature.kind == "label"]
    targets = targets or _expand_groups([dataset.target], features) or labels
    target = targets[0] if len(targets) == 1 else ""
    if target in inputs:
        raise InputError(f"{name}: {target!r} is both an input and the target; choose another --input_key")
    ignored = find(options.ignore_columns)
    free = {key: feature for key, feature in features.items() if key not in (target, *owners, *ignored)}
    inputs = [key for key in inputs if key not in ignored] or _expand_groups(dataset.inputs, free) or _find_inputs(free)
    if not inputs or (needs_target and not target):
        raise _unclear_keys_error(name, features, bool(inputs), bool(target) or not needs_target)
    keys = Keys(tuple(inputs), target if needs_target else "", "".join(owners[:1]))
    for key in filter(None, (*keys.inputs, keys.target, keys.owner)):
        is_only_input = keys.inputs == (key,)
        if not features[key].is_readable or (features[key].kind in ("image", "audio") and not is_only_input):
            raise InputError(f"{name}: {key!r} ({features[key].kind}) cannot be used in this role; choose another key")
    return keys


def _expand_groups(keys: Iterable[str], features: Features) -> list[str]:
    """Return the features with these keys; a key such as `attributes` stands for all features below it."""
    paths = []
    for key in keys:  # a feature such as `image/filename` is no part of the feature `image`
        paths += [key] if key in features else [path for path in features if path.startswith(f"{key}/")]
    return paths


def _find_inputs(features: Features) -> list[str]:
    """Return the only image or recording, or else the only text, or else the columns of a table; empty if unclear."""
    for kinds in (("image", "audio"), ("text",)):
        if keys := [key for key, feature in features.items() if feature.kind in kinds]:
            return keys if len(keys) == 1 else []
    is_table = all(feature.is_readable and not feature.shape for feature in features.values())
    return [*features] if is_table or len(features) == 1 else []


def _unclear_keys_error(name: str, features: Features, has_inputs: bool, has_target: bool) -> InputError:
    texts = [key for key, feature in features.items() if feature.kind == "text"]
    if texts == [*features] and has_inputs:
        return InputError(f"{name} has only texts, and no labels; set --task=next_token")
    flags = []
    if not has_inputs:
        flags.append(f"--input_key, as in --input_key={'+'.join(texts)}" if len(texts) == 2 else "--input_key")
    if not has_target:
        flags.append("--target_key")
    listing = join_names([f"{key} ({feature.kind})" for key, feature in features.items()], 12)
    return InputError(f"{name} does not say which features to use; set {' and '.join(flags)}; it has {listing}")
