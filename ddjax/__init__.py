"""ddjax: a simulator for federated and decentralized learning in JAX, with distributed distillation."""

import importlib
from typing import TYPE_CHECKING, Any

try:  # Flax uses internals of JAX
    importlib.import_module("flax.nnx")
except (ImportError, AttributeError) as error:
    from ddjax.backend.unstable import flax_import_error

    raise flax_import_error(error) from error

from ddjax import algorithms, data, learning, mixing, models, networks, registry, simulation, theory
from ddjax.algorithms.ad_psgd import ad_psgd
from ddjax.algorithms.apfl import apfl
from ddjax.algorithms.async_distillation import async_distillation
from ddjax.algorithms.augmented_distillation import augmented_distillation
from ddjax.algorithms.cmfd import cmfd
from ddjax.algorithms.co_regularization import co_regularization
from ddjax.algorithms.corlsr import corlsr
from ddjax.algorithms.def_kt import def_kt
from ddjax.algorithms.dfedavgm import dfedavgm
from ddjax.algorithms.distillation import distillation
from ddjax.algorithms.ditto import ditto
from ddjax.algorithms.ds_fl import ds_fl
from ddjax.algorithms.dsgd import dsgd
from ddjax.algorithms.dual_distillation import dual_distillation
from ddjax.algorithms.dynamic_averaging import dynamic_averaging
from ddjax.algorithms.exact_diffusion import exact_diffusion
from ddjax.algorithms.fed_distill import fed_distill
from ddjax.algorithms.fedavg import fedavg, fedprox
from ddjax.algorithms.fedbn import fedbn
from ddjax.algorithms.fedbuff import fedasync, fedbuff
from ddjax.algorithms.fedct import fedct, fedct_neighbors
from ddjax.algorithms.feddf import feddf
from ddjax.algorithms.feddyn import feddyn
from ddjax.algorithms.federated_lora import fedsa_lora, ffa_lora
from ddjax.algorithms.fedgh import fedgh
from ddjax.algorithms.fedmd import fedmd
from ddjax.algorithms.fednova import fednova
from ddjax.algorithms.fedproto import fedproto, fedtgp
from ddjax.algorithms.fedrep import fedper, fedrep
from ddjax.algorithms.fml import fml
from ddjax.algorithms.gossip import gossip
from ddjax.algorithms.gradient_tracking import gradient_tracking
from ddjax.algorithms.idkd import idkd
from ddjax.algorithms.ifca import ifca
from ddjax.algorithms.kt_pfl import kt_pfl
from ddjax.algorithms.lg_fedavg import lg_fedavg
from ddjax.algorithms.local import local
from ddjax.algorithms.moon import moon
from ddjax.algorithms.per_architecture import fedavg_per_architecture
from ddjax.algorithms.pfedme import pfedme
from ddjax.algorithms.qffl import qffl
from ddjax.algorithms.quasi_global_momentum import quasi_global_momentum
from ddjax.algorithms.relaysgd import relaysgd
from ddjax.algorithms.scaffold import scaffold
from ddjax.algorithms.student_distillation import student_distillation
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
    from ddjax.api.methods import consensus_rule, method, protocol
    from ddjax.api.run_function import make_run_function
    from ddjax.api.studies import convergence
    from ddjax.experiments.runner import Callback, RunState
    from ddjax.reports.collection import Report
    from ddjax.reports.study import Study
    from ddjax.studies.device_loss import DeviceLoss
    from ddjax.trained.models import TrainedModels
    from ddjax.trained.run import TrainedRun, load_run
else:
    # These names load `ddjax.experiments`, which takes time, so they are imported when they are first used.
    _LAZY = {
        "Callback": "ddjax.experiments.runner",
        "DeviceLoss": "ddjax.studies.device_loss",
        "Report": "ddjax.reports.collection",
        "RunState": "ddjax.experiments.runner",
        "Study": "ddjax.reports.study",
        "TrainedModels": "ddjax.trained.models",
        "TrainedRun": "ddjax.trained.run",
        "consensus_rule": "ddjax.api.methods",
        "convergence": "ddjax.api.studies",
        "load_run": "ddjax.trained.run",
        "make_run_function": "ddjax.api.run_function",
        "method": "ddjax.api.methods",
        "plot": "ddjax.api.figures",
        "protocol": "ddjax.api.methods",
        "report": "ddjax.api.functions",
        "sweep": "ddjax.api.functions",
        "train": "ddjax.api.functions",
    }

    def __getattr__(name: str) -> Any:
        if name not in _LAZY:
            raise AttributeError(f"module 'ddjax' has no attribute {name!r}")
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
    "ad_psgd",
    "adaptive",
    "algorithms",
    "apfl",
    "async_distillation",
    "augmented_distillation",
    "build_model",
    "build_topology",
    "choco",
    "cmfd",
    "co_regularization",
    "consensus_rule",
    "convergence",
    "corlsr",
    "data",
    "def_kt",
    "dfedavgm",
    "distillation",
    "ditto",
    "ds_fl",
    "dsgd",
    "dual_distillation",
    "dynamic_averaging",
    "encoded",
    "exact_diffusion",
    "fed_distill",
    "fedasync",
    "fedavg",
    "fedavg_per_architecture",
    "fedbn",
    "fedbuff",
    "fedct",
    "fedct_neighbors",
    "feddf",
    "feddyn",
    "fedgh",
    "fedmd",
    "fednova",
    "fedper",
    "fedproto",
    "fedprox",
    "fedrep",
    "fedsa_lora",
    "fedtgp",
    "ffa_lora",
    "fml",
    "gossip",
    "gradient_tracking",
    "idkd",
    "ifca",
    "iterate",
    "kt_pfl",
    "learning",
    "lg_fedavg",
    "load_dataset",
    "load_run",
    "local",
    "make_problem",
    "make_run_function",
    "method",
    "mixing",
    "models",
    "moon",
    "networks",
    "pfedme",
    "plot",
    "pool",
    "protocol",
    "push_sum",
    "qffl",
    "quasi_global_momentum",
    "relaysgd",
    "report",
    "run",
    "scaffold",
    "server",
    "simulation",
    "student_distillation",
    "supervised_learner",
    "sweep",
    "theory",
    "train",
    "tree",
    "weighted_average",
]

registry.mark_as_builtin()
