"""Options that control how a dataset is divided among devices."""

from collections.abc import Sequence
from typing import Any, NamedTuple

from ddjax.data.dataset import Dataset
from ddjax.data.preprocessing.scaling import Scaling
from ddjax.data.registry import ReadOptions


class SplitOptions(NamedTuple):
    """Options with which a dataset is divided among devices; `make_problem` describes each of them."""

    partition: str = ""
    dirichlet_alpha: float = 0.5
    examples_per_device: int = 0
    reference_size: int = 0
    eval_examples: int = 0
    standardize: str = ""
    seed: int = 0
    feature_shift: str = ""
    reference_source: str = ""
    reference_dataset: Dataset | None = None
    reference_classes: Sequence[str] = ()
    reference_alpha: float = 0.0
    reference_known: float = 1.0
    reference_labels: bool = False
    validation_examples: int = 0
    evaluate_on: str = "test"
    shards: int = 1
    private_test: float = 0.0
    new_devices: float = 0.0
    audit: bool = False
    extra_test: Any = None
    reading: ReadOptions = ReadOptions()
    privacy: str = ""
    inherited_scaling: Scaling | None = None

    @property
    def external(self) -> bool:
        """Whether the reference set is noise or comes from another dataset."""
        return bool(self.reference_source) or self.reference_dataset is not None
