"""Display names of algorithms, datasets and experimental conditions, as they are written in papers."""

import re
from pathlib import PurePath
from typing import Any

from ddjax.algorithms import ALGORITHMS
from ddjax.data.patterns import is_pattern
from ddjax.errors import InputError
from ddjax.mixing import COMPRESSORS
from ddjax.networks import TOPOLOGIES
from ddjax.registry import Registry
from ddjax.settings.fields import FLAG_NAMES, builtin_fields
from ddjax.settings.grids import LABEL
from ddjax.settings.settings import Settings, select_fields

_DATASETS = {
    **{name.lower(): name for name in ("MNIST", "EMNIST", "FEMNIST", "SVHN", "Digits", "Shakespeare")},
    "cifar10": "CIFAR-10",
    "cifar100": "CIFAR-100",
    "cinic10": "CINIC-10",
    "fashion_mnist": "Fashion-MNIST",
    "tiny_imagenet": "Tiny-ImageNet",
}
_OPTIMIZERS = {name.lower(): name for name in ("SGD", "Adam", "AdamW", "Adagrad", "RMSProp", "Yogi", "Lion")}
_SYMBOLS = select_fields(lambda field: field.symbol)
_REGISTRIES = {name: field.registry for name, field in builtin_fields(Settings).items() if field.registry}
_ZERO_MEANS = select_fields(lambda field: field.zero_means)
SELF_EXPLANATORY = {*select_fields(lambda field: field.is_self_explanatory), LABEL}


def format_value(name: str, value: object) -> str:
    """Format the value of the setting `name` for a label, with a word such as `auto` instead of a placeholder."""
    return _ZERO_MEANS[name] if name in _ZERO_MEANS and str(value) in ("", "0", "0.0") else str(value)


def algorithm_title(spec: str) -> str:
    """Return an algorithm's name as written in papers, such as `FedAvg`; a user's algorithm may set its own title."""
    name, _, arguments = spec.partition(":")
    title = ALGORITHMS[name].title if name in ALGORITHMS else ""
    if not title or title in {
        entry.title for entry in ALGORITHMS.summarize(builtin=True)
    }:  # a user's copy keeps its own name
        title = ALGORITHMS.own[name].title if name in ALGORITHMS.own else ""
    title = title or name
    return f"{title} ({arguments})" if arguments else title


def label_title(label: str) -> str:
    """Replace the algorithm's name in a curve label with its name in papers: `fedavg, ring` becomes `FedAvg, ring`."""
    algorithm, comma, rest = label.partition(", ")
    return algorithm_title(algorithm) + comma + rest if algorithm.partition(":")[0] in ALGORITHMS else label


class GivenLabel(str):
    """A label that the user has written, and that `legend_title` leaves as it is."""


def legend_title(label: str) -> str:
    """Write a label as in a paper: `diana, compressor=top_k:5, batch_size=8` is `DIANA, Top-5, batch size = 8`."""
    if isinstance(label, GivenLabel):
        return str(label)
    return ", ".join(map(_title_part, label_title(label).split(", ")))


def _title_part(text: str) -> str:
    name, _, value = text.partition("=")
    if not (value and name.isidentifier()):
        return _title_component(TOPOLOGIES, text) or text
    registry = _REGISTRIES.get(name, COMPRESSORS)  # a user's parameter may name a compressor
    title = _title_component(registry, value)
    if title and name == next(setting for setting in _REGISTRIES if _REGISTRIES[setting] is registry):
        return title
    return value_title(name, title or value, FLAG_NAMES.get(name, ""))


def _title_component(registry: Registry, spec: str) -> str:
    """Return the title of a built-in entry with its arguments, such as `random 4-regular`; empty if it has none."""
    name, *texts = spec.split(":")
    title = getattr(registry.own.get(name), "title", "")
    title = re.sub(r"[][]" if len(texts) == title.count("{}") else r"\[.*\]", "", title)
    try:
        arguments = registry.parse(spec).arguments if title else ()
    except InputError:  # such as a formula
        return title.format(*texts) if len(texts) == title.count("{}") else ""
    if registry is COMPRESSORS:
        return title.format(*map(_title_compressor_argument, arguments))
    return title.format(*(f"{x:g}" if isinstance(x, float) else x for x in arguments))


def _title_compressor_argument(value: float | str) -> str:
    if isinstance(value, str):
        return _title_component(COMPRESSORS, value) or value
    return f"{100 * value:g}%" if value < 1 else f"{value:.0f}"


def value_title(name: str, value: str, flag: str = "") -> str:
    """Format the value of the setting `name` as a heading, such as `CIFAR-10` or `α = 0.1`.

    If `flag` is given, it is shown wherever the heading would otherwise show `name`.
    """
    if name == "algorithm":
        return algorithm_title(value)
    if name == "dataset" and is_pattern(value):  # whose last part, such as `*.png`, says little
        return value
    if name == "dataset":
        stem = PurePath(value).name.removesuffix(".npz").removesuffix(".csv")
        return _DATASETS.get(stem, stem)
    if name in SELF_EXPLANATORY and value:
        return value
    value = _OPTIMIZERS.get(value, value) if name.endswith("optimizer") else format_value(name, value)
    return f"{_SYMBOLS.get(name, (flag or name).replace('_', ' '))} = {value.removesuffix('.0') or 'none'}"


def label_names_algorithm(runs: Any) -> Any:
    """Return whether each run's grid has a label that can replace the algorithm, because no other algorithm has it."""
    labels = runs["grid_label"].fillna("")
    return (labels != "") & (runs["algorithm"].groupby(labels).transform("nunique") == 1)
