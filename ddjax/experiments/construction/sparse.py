"""The choice to keep sparse inputs sparse, and the models for them."""

import math
from collections.abc import Iterator
from typing import Any

from ddjax.backend.memo import ObjectKey, compute_once
from ddjax.backend.plan import current_plan
from ddjax.data import Dataset, ReadOptions, digest_arrays
from ddjax.data.preprocessing.scaling import is_sparse_badly_scaled, target_scaling
from ddjax.data.sharing import load_shared_dataset
from ddjax.data.sparse import MATRIX, DenseSizeError
from ddjax.errors import InputError
from ddjax.mixing.registry import MIXERS
from ddjax.models import MODELS
from ddjax.models.linear import LINEAR_MODELS
from ddjax.models.sparse import SparseMatrix, on_sparse_rows
from ddjax.registry import BoundSpec, Entry, NamedObject
from ddjax.settings.fields import Role, builtin_fields
from ddjax.settings.measurements import enabled_measurements
from ddjax.settings.record import ObjectiveSettings, Record
from ddjax.settings.settings import select_fields
from ddjax.settings.usage import learns_from_reference
from ddjax.theory import least_squares
from ddjax.types import Problem

# A setting needs dense inputs unless it is known to work with row numbers. These roles do, and so do `takes_sparse`
# and the settings that an algorithm or its mixer takes. `tests/consistency/test_sparse.py` checks each of them.
_SPARSE_ROLES = Role.SEED, Role.EXECUTION, Role.OUTPUT
_SPARSE_SETTINGS = select_fields(lambda field: field.takes_sparse).keys()
_LARGE = 2**30  # bytes, below which `Experiment.problem` keeps the dense inputs that users' code may read


def load_sparse_or_dense(settings: Record, options: ReadOptions) -> Dataset:
    """Load the dataset of a run, with row numbers in the place of large sparse inputs if the run can take them.

    Raises:
      InputError: the dataset cannot be read, or it is too large for a setting that needs dense inputs.
    """
    if not (obstacle := next(list_dense_settings(settings), "")):
        prefers_sparse = isinstance(settings, ObjectiveSettings) and current_plan().hardware.has_kernels
        threshold = 1 if prefers_sparse else _LARGE
        dataset = load_shared_dataset(settings.dataset, options._replace(sparse_above=threshold))
        if not (obstacle := _explain_dense_linear_model(settings, dataset)):
            return dataset
    try:
        return load_shared_dataset(settings.dataset, options)
    except DenseSizeError as error:
        raise InputError(f"{error}, but {obstacle}") from None


def list_dense_settings(settings: Record) -> Iterator[str]:
    """Yield a text for each setting of a run that needs dense inputs."""
    entry = settings.entry
    model = settings.models.partition(":")[0]
    if "+" in settings.models or model not in LINEAR_MODELS or not MODELS.is_builtin(model):
        yield f"--models={settings.models} needs dense inputs; give all devices one of {', '.join(LINEAR_MODELS)}"
    if entry.offers not in ("parameters", "nothing") or learns_from_reference(entry) or not _is_builtin(entry):
        yield f"--algorithm={settings.algorithm} needs dense inputs; use a built-in algorithm that sends parameters"
    elif "head" in entry.traits or "extra_loss_weight" in entry.names:
        yield f"--algorithm={settings.algorithm} needs dense inputs for the features of a model"
    harmless = {*_SPARSE_SETTINGS, *entry.taken, *entry.supplied, *MIXERS.parse(settings.mixing).entry.taken}
    harmless |= {name for name in ("standardize", "reference_dataset") if getattr(settings, name) == "none"}
    if all(_is_builtin(choice.entry) for choice in enabled_measurements(settings)):
        harmless.add("metrics")
    for name, field in builtin_fields(settings).items():
        is_harmless = name in harmless or field.role in _SPARSE_ROLES
        if (
            not is_harmless
            and (value := getattr(settings, name)) != field.default
            and name in {*settings.used, *entry.fixed}
        ):
            yield f"--{field.flag}={value} needs dense inputs"


def _is_builtin(entry: Entry) -> bool:
    """Return whether the function of an entry is part of ddjax, as it is for every method."""
    return getattr(getattr(entry.build, "func", entry.build), "__module__", "").startswith("ddjax.")


def _explain_dense_linear_model(settings: Record, dataset: Dataset) -> str:
    """Return why `linear` cannot keep these data sparse; empty if it can."""
    if MATRIX not in dataset.source or settings.models.partition(":")[0] != "linear":
        return ""
    matrix = dataset.source[MATRIX]
    is_regression = dataset.y_train.dtype.kind == "f"
    remedy = f"give --standardize=none, or --models={'least_squares' if is_regression else 'logistic'}"
    if is_regression and matrix.shape[1] < least_squares.LARGEST:
        return "--models=linear needs dense inputs for its closed-form solution; give --models=least_squares"
    if is_regression and target_scaling(dataset, settings.standardize).kinds:
        return f"--models=linear needs dense inputs to standardize the targets; {remedy}"
    if not settings.standardize and is_sparse_badly_scaled(matrix[dataset.x_train[:, 0].astype(int)]):
        return f"--models=linear needs dense inputs to standardize integers or large values; {remedy}"
    return ""


def attach_sparse_models(groups: list[Any], facts: Any, is_private: bool) -> list[Any]:
    """If the inputs are row numbers, move their matrix from the metadata `facts` to the models of the device groups."""
    if (matrix := facts["inputs"].get(MATRIX)) is None:
        return groups
    facts["inputs"] = {name: value for name, value in facts["inputs"].items() if name != MATRIX}
    if not is_private:  # the default learning rate reads it
        numbers = math.prod(matrix.shape)
        facts["inputs"]["mean_square"] = float(matrix.power(2).sum() / numbers + 2 * (matrix.sum() / numbers) ** 2)
    facts["notes"] = [
        *facts["notes"],
        f"the inputs stay sparse, with {matrix.nnz / matrix.shape[0]:.0f} values per example",
    ]
    (group,) = groups
    classifies = facts["task"] == "classification"

    def bind() -> str:
        digest = f"{digest_arrays([matrix.indptr, matrix.indices, matrix.data])} {matrix.shape} {classifies}"
        entry = on_sparse_rows(MODELS[group.model], SparseMatrix(matrix), classifies)
        return BoundSpec(group.model, [NamedObject(MODELS, entry, digest)])

    return [group._replace(model=compute_once((group.model, ObjectKey(matrix), classifies), bind))]


def is_sparse(problem: Problem, facts: Any) -> bool:
    """Return whether the inputs of a problem with the metadata `facts` are row numbers."""
    return problem.x.shape[1:] == (1,) and facts["inputs"]["shape"] != [1]
