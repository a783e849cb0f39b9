"""What ddjax's extensions offer, so that the core can list it without importing them.

`manifest.json` maps each name to the module that defines it. It also has the settings that extensions declare, and a
summary of each registry entry. `python docs/generate_manifest.py` writes that file from the extensions themselves, and
from the public names that this module imports for type checkers and editors.
"""

import importlib
import json
import types
from collections.abc import Collection
from pathlib import Path
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from ddjax.extensions.algorithms.ad_psgd import ad_psgd
    from ddjax.extensions.algorithms.apfl import apfl
    from ddjax.extensions.algorithms.async_distillation import async_distillation
    from ddjax.extensions.algorithms.augmented_distillation import augmented_distillation
    from ddjax.extensions.algorithms.cmfd import cmfd
    from ddjax.extensions.algorithms.co_regularization import co_regularization
    from ddjax.extensions.algorithms.corlsr import corlsr
    from ddjax.extensions.algorithms.def_kt import def_kt
    from ddjax.extensions.algorithms.dfedavgm import dfedavgm
    from ddjax.extensions.algorithms.ditto import ditto
    from ddjax.extensions.algorithms.ds_fl import ds_fl
    from ddjax.extensions.algorithms.dual_distillation import dual_distillation
    from ddjax.extensions.algorithms.dynamic_averaging import dynamic_averaging
    from ddjax.extensions.algorithms.exact_diffusion import exact_diffusion
    from ddjax.extensions.algorithms.fed_distill import fed_distill
    from ddjax.extensions.algorithms.fedbn import fedbn
    from ddjax.extensions.algorithms.fedbuff import fedasync, fedbuff
    from ddjax.extensions.algorithms.fedct import fedct, fedct_neighbors
    from ddjax.extensions.algorithms.feddf import feddf
    from ddjax.extensions.algorithms.feddyn import feddyn
    from ddjax.extensions.algorithms.federated_lora import fedsa_lora, ffa_lora
    from ddjax.extensions.algorithms.fedgh import fedgh
    from ddjax.extensions.algorithms.fedmd import fedmd
    from ddjax.extensions.algorithms.fednova import fednova
    from ddjax.extensions.algorithms.fedproto import fedproto, fedtgp
    from ddjax.extensions.algorithms.fedrep import fedper, fedrep
    from ddjax.extensions.algorithms.fml import fml
    from ddjax.extensions.algorithms.gossip import gossip
    from ddjax.extensions.algorithms.gradient_tracking import gradient_tracking
    from ddjax.extensions.algorithms.idkd import idkd
    from ddjax.extensions.algorithms.ifca import ifca
    from ddjax.extensions.algorithms.kt_pfl import kt_pfl
    from ddjax.extensions.algorithms.lg_fedavg import lg_fedavg
    from ddjax.extensions.algorithms.moon import moon
    from ddjax.extensions.algorithms.per_architecture import fedavg_per_architecture
    from ddjax.extensions.algorithms.pfedme import pfedme
    from ddjax.extensions.algorithms.qffl import qffl
    from ddjax.extensions.algorithms.quasi_global_momentum import quasi_global_momentum
    from ddjax.extensions.algorithms.relaysgd import relaysgd
    from ddjax.extensions.algorithms.scaffold import scaffold
    from ddjax.extensions.algorithms.student_distillation import student_distillation
    from ddjax.extensions.decorators import consensus_rule, method, protocol
    from ddjax.extensions.methods.baselines import beer as beer
    from ddjax.extensions.methods.baselines import diana as diana
    from ddjax.extensions.methods.baselines import ef21 as ef21
    from ddjax.extensions.methods.baselines import extra as extra
    from ddjax.extensions.methods.baselines import l_svrg as l_svrg
    from ddjax.extensions.methods.baselines import lead as lead
    from ddjax.extensions.methods.baselines import marina as marina
    from ddjax.extensions.methods.baselines import powersgd as powersgd
    from ddjax.extensions.methods.baselines import scaffnew as scaffnew
    from ddjax.extensions.methods.operations import Operations as Operations
    from ddjax.extensions.protocols.operations import ProtocolOperations as ProtocolOperations
    from ddjax.extensions.readers.tables import read_csv as read_csv

# The names that the package `ddjax` itself exports.
__all__ = [
    "ad_psgd",
    "apfl",
    "async_distillation",
    "augmented_distillation",
    "cmfd",
    "co_regularization",
    "consensus_rule",
    "corlsr",
    "def_kt",
    "dfedavgm",
    "ditto",
    "ds_fl",
    "dual_distillation",
    "dynamic_averaging",
    "exact_diffusion",
    "fed_distill",
    "fedasync",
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
    "fedrep",
    "fedsa_lora",
    "fedtgp",
    "ffa_lora",
    "fml",
    "gossip",
    "gradient_tracking",
    "idkd",
    "ifca",
    "kt_pfl",
    "lg_fedavg",
    "method",
    "moon",
    "pfedme",
    "protocol",
    "qffl",
    "quasi_global_momentum",
    "relaysgd",
    "scaffold",
    "student_distillation",
]

_CONTENT = json.loads(Path(__file__).with_suffix(".json").read_bytes())
SETTINGS: dict[str, dict[str, Any]] = _CONTENT["settings"]


def list_entries(kind: str) -> dict[str, Any]:
    """Return name → summary, for the entries that extensions add to the registry of this kind.

    A summary has the entry's `module`, and those of its attributes that the core reads of all entries of this kind.
    """
    summaries = _CONTENT["entries"].get(kind, {})
    return {name: types.SimpleNamespace(name=name, **summary) for name, summary in summaries.items()}


def import_name(package: str, exported: Collection[str], name: str) -> Any:
    """Serve as the `__getattr__` of a package, some of whose `exported` names belong to extensions."""
    if name not in exported:
        raise AttributeError(f"module {package!r} has no attribute {name!r}")
    return getattr(importlib.import_module(_CONTENT["names"][name]), name)
