"""Compute features of texts, images or audio with pretrained models, and save them as a dataset.

ddjax features MODEL [MODEL …] DATA --output=FILE.npz
"""

import dataclasses
import gc
import json
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from ddjax import data
from ddjax.backend.bars import Bar
from ddjax.backend.commands import command_invocation, quote
from ddjax.cli.flags import run_with_flags
from ddjax.data.encoder_records import FeatureExtractor
from ddjax.data.preprocessing.transform import describe_unscaled
from ddjax.errors import InputError
from ddjax.extensions.pretrained.features import (
    RawExamples,
    compute_features,
    iterate_batches,
    measure_raw_bytes,
    raw_examples,
)
from ddjax.extensions.pretrained.hub import Pretrained
from ddjax.extensions.pretrained.module_features import module_features
from ddjax.models.origins import is_pretrained
from ddjax.settings.extensions import include_digests
from ddjax.settings.fields import setting
from ddjax.settings.parameters import setting_fields
from ddjax.settings.request import GivenSettings
from ddjax.settings.settings import Settings
from ddjax.storage.files import atomic_output_path, errors_with_filename
from ddjax.text import format_bytes, format_count, format_duration

_SAY_EVERY = 10.0  # seconds between two lines if stderr is not a terminal


@dataclasses.dataclass(frozen=True)
class FeatureSettings:
    """Settings of `ddjax features`, except the data-reading settings that it shares with `ddjax train`."""

    output: str = setting(
        "features.npz",
        "New .npz file for the features; pass it to --dataset to train on them.",
        section="Features",
        is_main=True,
    )
    owner_key: str = setting(
        "",
        "Column, feature or array that names the owner (such as the user) of each example, as in "
        "--partition=natural:KEY. Default: owner, if a .npz has this array.",
        section="Features",
    )
    include: tuple = setting(
        (), "Python file with a model of your own; repeat the flag for several files.", section="Features"
    )


# A pretrained model reads as many tokens as it can.
_READING_NAMES = {*data.ReadOptions._fields} - {"devices", "max_length"}
_READING = {name: field for name, field in setting_fields(Settings).items() if name in _READING_NAMES}


def _run_features(command_line: GivenSettings) -> None:
    """Compute features, and write them as a dataset."""
    settings = command_line.take(FeatureSettings)
    arguments = command_line.arguments
    if len(arguments) < 2:
        raise InputError(f"usage: {command_invocation('features')} MODEL [MODEL ...] DATA --output=FILE.npz")
    *models, source = arguments
    if len({*models}) < len(models):
        raise InputError(f"the model {max(models, key=models.count)!r} is named twice")
    output = Path(settings.output).expanduser()
    if output.suffix != ".npz" or output.exists():
        raise InputError(f"--output={output} {'exists' if output.exists() else 'must end in .npz'}; name a new file")
    options = {name: command_line.values[name] for name in _READING}
    dataset = data.load_dataset(
        source, owner_key=settings.owner_key, streamed=True, paths=all(map(is_pretrained, models)), **options
    )
    examples = raw_examples(dataset)
    _print_dataset(source, dataset, examples)
    with (
        atomic_output_path(output) as temporary,
        errors_with_filename(output),
        temporary.open("wb") as file,
    ):  # opened first, so that an unwritable output fails before the computation
        for model in models[1:]:  # a mistake must not show only after the work on the earlier models
            _try_model(model, examples, dataset)
        outputs = [_apply_model(model, examples, dataset) for model in models]
        trains, tests, origins = zip(*outputs, strict=True)
        x_train = np.hstack(trains)
        x_test = np.hstack(tests)
        y_train, y_test = (_labels_to_names(dataset.classes, y) for y in (dataset.y_train, dataset.y_test))
        reading = {name: value for name, value in options.items() if value and name not in ("seed", "task")}
        raw = describe_unscaled(dataset)
        include = include_digests(settings.include)
        further = [*zip(models[1:], origins[1:], strict=True)]
        widths = [part.shape[1] for part in trains]
        raw_bytes = measure_raw_bytes(examples.kind, examples.train)
        extractor = FeatureExtractor(
            models[0], examples.kind, examples.scale, raw, reading, origins[0], include, further, widths, raw_bytes
        )
        optional: dict[str, Any] = {"feature_extractor": json.dumps(extractor._asdict())}
        if dataset.owner is not None:
            optional["owner"] = _labels_to_names(dataset.owners, dataset.owner)
        np.savez(file, x_train=x_train, y_train=y_train, x_test=x_test, y_test=y_test, **optional)
    print(f"{output}: {format_count(x_train.shape[1], 'feature')} per example, {format_bytes(output.stat().st_size)}")
    print(f"for example: {command_invocation('train')} {quote(f'--dataset={output}')} --models=linear")


def _print_dataset(source: str, dataset: data.Dataset, examples: RawExamples) -> None:
    """Print a summary of the dataset that was read from `source`."""
    targets = f"{dataset.outputs} classes" if dataset.y_train.dtype.kind != "f" else "numbers to predict"
    owners = "" if dataset.owner is None else f", {format_count(len(np.unique(dataset.owner)), 'owner')}"
    kind = examples.kind.replace("sounds", "audio clips")
    counts = f"{len(examples.train):,} {kind} for training and {len(examples.test):,} for testing"
    print(f"{source}: {counts}, {targets}{owners}")
    for note in dataset.notes:
        if not (dataset.raw and note in dataset.raw.notes):
            print(f"note: {note}")
    sys.stdout.flush()


def _try_model(model: str, examples: RawExamples, dataset: data.Dataset) -> None:
    """Load a model, and apply it to one batch."""
    gc.collect()
    compute, _ = _load_model(model, examples, dataset, say=lambda text: None)
    _, batch = next(iterate_batches(examples.train, examples.kind))
    compute(examples.read(batch))


def _apply_model(model: str, examples: RawExamples, dataset: data.Dataset) -> tuple[np.ndarray, np.ndarray, Any]:
    """Return the features of the training and the test examples, and the origin of the model, which is then freed."""
    gc.collect()  # the previous model has reference cycles
    compute, origin = _load_model(model, examples, dataset, say=print)
    progress = _Progress(len(examples.train) + len(examples.test), model)
    x_train, x_test = (
        compute_features(compute, examples.kind, examples.scale, part, progress.add)
        for part in (examples.train, examples.test)
    )
    progress.close()
    return x_train, x_test, origin


def _load_model(
    model: str, examples: RawExamples, dataset: data.Dataset, say: Callable[[str], None]
) -> tuple[Callable[[Sequence[Any]], np.ndarray], Sequence[Any]]:
    """Load a model; return a function that maps `B` examples to features `[B, D]`, and the model's origin.

    The origin is an `Origin` for a pretrained model, and otherwise empty.
    """
    if not is_pretrained(model):
        return module_features(model, examples.kind, dataset.x_train.shape[1:], dataset.outputs), ()
    pretrained = Pretrained(model, examples.kind)
    if pretrained.prefix:
        say(f"note: each text gets the prefix {pretrained.prefix!r}, which {model} asks for")
    if examples.kind == "texts":
        batches = (batch for part in (examples.train, examples.test) for _, batch in iterate_batches(part, "texts"))
        if count := sum(map(pretrained.count_truncated, batches)):
            say(f"note: {model} reads {pretrained.longest:,} tokens, which cuts {format_count(count, 'text')}")
    return lambda batch: pretrained.features(batch, examples.sample_rate), pretrained.origin


def _labels_to_names(names: Sequence[str], numbers: np.ndarray) -> np.ndarray:
    """Return `names[i]` for each `i` in `numbers`, or `numbers` unchanged if `names` is empty.

    If every name spells an integer, the names are returned as integers.
    """
    if not names:
        return numbers
    integers = all(name.removeprefix("-").isdecimal() and str(int(name)) == name for name in names)
    return np.array([*map(int, names)] if integers else names)[numbers]


class _Progress:
    """Progress on stderr: a bar in a terminal, otherwise a line every ten seconds."""

    def __init__(self, total: int, model: str):
        self._model = model
        self._bar = Bar(desc=model, total=total, unit=" examples", disable=not sys.stderr.isatty(), dynamic_ncols=True)
        self._total = total
        self._count = 0
        self._start = time.monotonic()
        self._said = time.monotonic()

    def add(self, count: int) -> None:
        """Advance the progress by `count` finished examples."""
        self._count += count
        self._bar.update(count)
        moment = time.monotonic()
        if self._bar.disable and moment - self._said > _SAY_EVERY:
            self._said = moment
            remaining = (moment - self._start) * (self._total / self._count - 1)
            counts = f"{self._count:,}/{self._total:,} examples"
            print(f"{self._model}: {counts}, about {format_duration(remaining)} left", file=sys.stderr)

    def close(self) -> None:
        """Close the progress bar, and leave its last state on the screen."""
        self._bar.close()


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command with the arguments of the process, or with `argv`, and return its exit code."""
    summary = (
        "Compute features with a pretrained model, as a dataset on which devices train small models:\n\n"
        f"  {command_invocation('features')} facebook/dinov2-small cifar10.npz --output=features.npz\n\n"
        "MODEL is a model on the Hugging Face Hub, a folder with such a model, or a PyTorch model from --include.\n"
        "With several models, a run divides its devices among them."
    )
    flags = setting_fields(FeatureSettings) | _READING
    return run_with_flags(
        _run_features, flags, summary, argv, arguments="MODEL [MODEL ...] DATA", hint="nothing was written"
    )


if __name__ == "__main__":
    sys.exit(main())
