"""The choice to keep sparse inputs sparse, and the models for them."""

from typing import Any

import jax

from ddjax.backend.memo import Identity, compute_once
from ddjax.data import Dataset, digest_arrays
from ddjax.data.preprocessing.scaling import is_sparse_badly_scaled, target_scaling
from ddjax.data.sparse import MATRIX
from ddjax.experiments.options.resolution import needs_reference, resolve_settings
from ddjax.experiments.options.settings import ObjectiveSettings, Settings
from ddjax.experiments.options.stored import find_revision
from ddjax.models import MODELS
from ddjax.models.linear import LINEAR_MODELS
from ddjax.models.sparse import SparseMatrix, on_sparse_rows
from ddjax.registry import BoundSpec, NamedObject
from ddjax.theory import least_squares
from ddjax.types import Problem

# Settings that read or change inputs, or that count or examine a model's operations.
_NEED_DENSE = ("feature_shift", "augment", "epsilon", "extra_test", "liars", "clock", "proxy", "weights", "new_devices")
_LARGE = 2**30  # bytes, below which `Experiment.problem` keeps the dense inputs that users' code may read


def choose_sparse_threshold(settings: Settings) -> int:
    """Return the value of `ReadOptions.sparse_above` for a run."""
    if settings.models not in LINEAR_MODELS or not MODELS.is_builtin(settings.models) or find_revision(settings) < 2:
        return 0
    entry, effective, _ = resolve_settings(settings)
    module = getattr(getattr(entry.build, "func", entry.build), "__module__", "")  # that of ddjax for all methods
    takes_only_gradients = (
        (module.startswith("ddjax."))
        and entry.offers in ("parameters", "nothing")
        and not (needs_reference(entry, settings) or "head" in entry.traits or "extra_loss_weight" in entry.names)
    )
    plain = {settings.standardize, settings.reference_dataset} <= {"", "none"} and settings.feature_views == 1
    if not (takes_only_gradients and plain) or any(map(effective.builtin, _NEED_DENSE)):
        return 0
    return 1 if isinstance(settings, ObjectiveSettings) and jax.default_backend() == "cpu" else _LARGE


def needs_dense_inputs(settings: Settings, dataset: Dataset) -> bool:
    """Return whether `linear` would standardize sparse data, or be compared with a closed form on them."""
    if MATRIX not in dataset.source or settings.models != "linear":
        return False
    matrix, is_regression = dataset.source[MATRIX], dataset.y_train.dtype.kind == "f"
    if is_regression and (
        matrix.shape[1] < least_squares.LARGEST or target_scaling(dataset, settings.standardize).kinds
    ):
        return True
    return not settings.standardize and is_sparse_badly_scaled(matrix[dataset.x_train[:, 0].astype(int)])


def attach_sparse_models(groups: list[Any], facts: Any) -> list[Any]:
    """If the inputs are row numbers, move their matrix from the metadata `facts` to the models of the device groups."""
    if (matrix := facts["inputs"].get(MATRIX)) is None:
        return groups
    facts["inputs"] = {name: value for name, value in facts["inputs"].items() if name != MATRIX}
    facts["notes"] = [
        *facts["notes"],
        f"the inputs stay sparse, with {matrix.nnz / matrix.shape[0]:.0f} values per example",
    ]
    (group,), classifies = groups, facts["task"] == "classification"

    def bind() -> str:
        digest = f"{digest_arrays([matrix.indptr, matrix.indices, matrix.data])} {matrix.shape} {classifies}"
        entry = on_sparse_rows(MODELS[group.model], SparseMatrix(matrix), classifies)
        return BoundSpec(group.model, [NamedObject(MODELS, entry, digest)])

    return [group._replace(model=compute_once((group.model, Identity(matrix), classifies), bind))]


def is_sparse(problem: Problem, facts: Any) -> bool:
    """Return whether the inputs of a problem with the metadata `facts` are row numbers."""
    return problem.x.shape[1:] == (1,) and facts["inputs"]["shape"] != [1]
