"""Learning: the loss that one device minimizes, and the vectorized local training of all devices."""

from ddjax.learning.accountant import calibrate_dp_noise
from ddjax.learning.augmentation import AUGMENTATIONS, with_augmentation
from ddjax.learning.draws import RoundKeys, draw_without_replacement, round_keys
from ddjax.learning.features import pool_features
from ddjax.learning.group import Group, choose_chunk_size
from ddjax.learning.losses import DIVERGENCES
from ddjax.learning.optimizers import OPTIMIZERS
from ddjax.learning.population import LocalStep, LossTerm, Phase, Population, single_group
from ddjax.learning.proxy import with_proxy
from ddjax.learning.reference_phase import distill_on_reference
from ddjax.learning.step_size import stable_step_size
from ddjax.learning.supervised import MIN_TEMPERATURE, supervised_learner
from ddjax.learning.tasks import CLASSIFICATION, REGRESSION, TASKS, Task, infer_task
from ddjax.learning.weights import with_weights
from ddjax.learning.wrappers import with_sharpness_awareness

__all__ = [
    "AUGMENTATIONS",
    "CLASSIFICATION",
    "DIVERGENCES",
    "MIN_TEMPERATURE",
    "OPTIMIZERS",
    "REGRESSION",
    "TASKS",
    "Group",
    "LocalStep",
    "LossTerm",
    "Phase",
    "Population",
    "RoundKeys",
    "Task",
    "calibrate_dp_noise",
    "choose_chunk_size",
    "distill_on_reference",
    "draw_without_replacement",
    "infer_task",
    "pool_features",
    "round_keys",
    "single_group",
    "stable_step_size",
    "supervised_learner",
    "with_augmentation",
    "with_proxy",
    "with_sharpness_awareness",
    "with_weights",
]
