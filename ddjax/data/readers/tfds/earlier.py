"""How ddjax 0.5 read a dataset of TFDS. Its stored runs keep their splits, their classes and their inputs."""

from collections.abc import Collection, Mapping, Sequence

import numpy as np

from ddjax.data.dataset import Column, Dataset
from ddjax.data.labels import read_targets
from ddjax.data.readers.tfds.locations import locate_dataset
from ddjax.data.readers.tfds.metadata import Feature, read_metadata
from ddjax.errors import InputError

_HELD_OUT = ("test", "validation", "val", "dev")


def name_splits(splits: Collection[str]) -> dict[str, str]:
    """Return role → split; a dataset's only split was also its test set if it had such a name."""
    training = "train" if "train" in splits else next(iter(splits))
    return {"train": training} | {name: name for name in _HELD_OUT if name in splits}


def join_columns(arrays: Mapping[str, np.ndarray], features: Mapping[str, Feature]) -> np.ndarray:
    """Make inputs `[M, P]` of several features, with a column for each class of a label."""
    blocks = []
    for key, values in arrays.items():
        classes = features[key].classes
        blocks.append(np.eye(len(classes))[values] if classes else values.reshape(len(values), -1))
    return np.concatenate(blocks, 1, dtype=float)


def restore_dataset(dataset: Dataset, inputs: Mapping[str, Feature], classes: tuple[str, ...]) -> Dataset:
    """Describe the result of `join_columns`, and sort the classes by name unless all of the `classes` occur."""
    if len(inputs) > 1:
        kinds = {key: "category" if feature.classes else "number" for key, feature in inputs.items()}
        dataset = dataset._replace(
            columns=tuple(Column(key, kinds[key], categories=inputs[key].classes) for key in inputs)
        )
    if not classes or not dataset.classes or dataset.classes == classes:
        return dataset
    names = np.array(dataset.classes)
    targets = read_targets(names[dataset.y_train], names[dataset.y_test], ("the training set", "the test set"))
    return dataset._replace(y_train=targets.y_train, y_test=targets.y_test, classes=targets.classes)


def list_earlier_faults(spec: str, data_dir: str, input_shape: Sequence[int]) -> list[str]:
    """Say what was wrong in a stored run with inputs of this shape; empty if the dataset is not on a local disk."""
    if "://" in data_dir:
        return []
    try:
        dataset = read_metadata(locate_dataset(spec, data_dir, prepares=False)[0])
    except (InputError, OSError):
        return []
    faults = []
    if name_splits(dataset.splits)["train"] in _HELD_OUT:
        faults.append(f"trained and tested on the same examples of tfds:{spec}")
    channels = {feature.shape[-1] for feature in dataset.features.values() if feature.kind == "image"}
    if channels == {3} and [*input_shape[2:]] == [1]:
        faults.append(f"read the images of tfds:{spec} with one channel, which for a palette holds no colours")
    return faults
