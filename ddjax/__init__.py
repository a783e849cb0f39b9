"""ddjax: a simulator for federated and decentralized learning in JAX, with distributed distillation."""

import importlib
from typing import TYPE_CHECKING, Any

try:  # Flax uses internals of JAX
    importlib.import_module("flax.nnx")
except (ImportError, AttributeError) as error:
    from ddjax.backend.unstable import flax_import_error

    raise flax_import_error(error) from error

from ddjax import algorithms, data, learning, manifest, mixing, models, networks, registry, simulation, theory
from ddjax.algorithms.distillation import distillation
from ddjax.algorithms.dsgd import dsgd
from ddjax.algorithms.fedavg import fedavg, fedprox
from ddjax.algorithms.local import local
from ddjax.data import load_dataset, make_problem, pool
from ddjax.errors import DivergedError, InputError, TrainingInterrupted
from ddjax.learning import Group, Population, supervised_learner
from ddjax.learning.own_loss import Metric
from ddjax.mixing.adaptive import adaptive
from ddjax.mixing.average import weighted_average
from ddjax.mixing.choco import choco
from ddjax.mixing.encoded import encoded
from ddjax.mixing.push_sum import push_sum
from ddjax.mixing.server import server
from ddjax.mixing.tree import tree
from ddjax.models import build_model
from ddjax.networks import build_topology
from ddjax.simulation import Evaluation, Simulation, iterate, run
from ddjax.types import (
    Algorithm,
    Device,
    Info,
    Learner,
    Mixer,
    MixerState,
    Problem,
    StepInfo,
    Traffic,
)
from ddjax.version import __version__ as __version__

if TYPE_CHECKING:
    from ddjax.api.figures import plot
    from ddjax.api.functions import report, sweep, train
    from ddjax.api.run_function import make_run_function
    from ddjax.api.studies import convergence
    from ddjax.experiments.runner import Callback, RunState
    from ddjax.manifest import *  # noqa: F403
    from ddjax.reports.collection import Report
    from ddjax.reports.study import Study
    from ddjax.runs.trained_models import TrainedModels
    from ddjax.runs.trained_run import TrainedRun, load_run
    from ddjax.studies.device_loss import DeviceLoss
else:
    # These names load `ddjax.experiments`, which takes time, so they are imported when they are first used.
    _LAZY = {
        "Callback": "ddjax.experiments.runner",
        "DeviceLoss": "ddjax.studies.device_loss",
        "Report": "ddjax.reports.collection",
        "RunState": "ddjax.experiments.runner",
        "Study": "ddjax.reports.study",
        "TrainedModels": "ddjax.runs.trained_models",
        "TrainedRun": "ddjax.runs.trained_run",
        "convergence": "ddjax.api.studies",
        "load_run": "ddjax.runs.trained_run",
        "make_run_function": "ddjax.api.run_function",
        "plot": "ddjax.api.figures",
        "report": "ddjax.api.functions",
        "sweep": "ddjax.api.functions",
        "train": "ddjax.api.functions",
    }

    def __getattr__(name: str) -> Any:
        if name not in _LAZY:
            return manifest.import_name(__name__, __all__, name)
        return getattr(importlib.import_module(_LAZY[name]), name)

    def __dir__() -> list[str]:
        return sorted({*globals(), *__all__})


__all__ = [
    "Algorithm",
    "Callback",
    "Device",
    "DeviceLoss",
    "DivergedError",
    "Evaluation",
    "Group",
    "Info",
    "InputError",
    "Learner",
    "Metric",
    "Mixer",
    "MixerState",
    "Population",
    "Problem",
    "Report",
    "RunState",
    "Simulation",
    "StepInfo",
    "Study",
    "Traffic",
    "TrainedModels",
    "TrainedRun",
    "TrainingInterrupted",
    "adaptive",
    "algorithms",
    "build_model",
    "build_topology",
    "choco",
    "convergence",
    "data",
    "distillation",
    "dsgd",
    "encoded",
    "fedavg",
    "fedprox",
    "iterate",
    "learning",
    "load_dataset",
    "load_run",
    "local",
    "make_problem",
    "make_run_function",
    "mixing",
    "models",
    "networks",
    "plot",
    "pool",
    "push_sum",
    "registry",
    "report",
    "run",
    "server",
    "simulation",
    "supervised_learner",
    "sweep",
    "theory",
    "train",
    "tree",
    "weighted_average",
]
__all__ += manifest.__all__
