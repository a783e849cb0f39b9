"""Federated and decentralized learning algorithms.

The module of an algorithm contains a function of the same name. For example, the function `ddjax.algorithms.dsgd.dsgd`
is also available as `ddjax.dsgd`. The package `ddjax` has the functions of all other algorithms, too.
"""

import importlib
from typing import TYPE_CHECKING, Any

from ddjax import manifest
from ddjax.algorithms import distillation, dsgd, fedavg, local
from ddjax.algorithms.consensus.operations import ConsensusOperations
from ddjax.algorithms.fedavg import FEDERATED, build_fedavg
from ddjax.algorithms.registry import ALGORITHMS, CONSENSUS, DETECTORS, MIXING, TRAINING, AlgorithmEntry
from ddjax.algorithms.variants import Clients, Parameters, Update, Uploads, Variant, Weights

__all__ = [
    "ALGORITHMS",
    "CONSENSUS",
    "DETECTORS",
    "FEDERATED",
    "MIXING",
    "TRAINING",
    "AlgorithmEntry",
    "Clients",
    "ConsensusOperations",
    "Operations",
    "Parameters",
    "ProtocolOperations",
    "Update",
    "Uploads",
    "Variant",
    "Weights",
    "build_fedavg",
    "distillation",
    "dsgd",
    "fedavg",
    "local",
    "methods",
]

if TYPE_CHECKING:
    from ddjax.algorithms import methods
    from ddjax.manifest import Operations, ProtocolOperations
else:

    def __getattr__(name: str) -> Any:
        if name == "methods":
            return importlib.import_module(f"{__name__}.methods")
        return manifest.import_name(__name__, __all__, name)
