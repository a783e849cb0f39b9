"""Mixing: aggregation of the devices' values over a graph or at a server, compression, and Byzantine attacks.

A mixer is a rule that combines the devices' values. Each mixer has its own module, which contains a function of the
same name, such as `ddjax.mixing.choco.choco`. The exception is the module `average`, which contains `weighted_average`
and `row_average`.
"""

from ddjax.mixing import (
    adaptive,
    average,
    byzantine,
    choco,
    clipped_gossip,
    delayed,
    encoded,
    geometric_median,
    gossip,
    krum,
    low_rank,
    median,
    per_layer,
    push_sum,
    server,
    tree,
    trimmed_mean,
)
from ddjax.mixing.byzantine import ATTACKS, AttackEntry
from ddjax.mixing.checks import check_mixing
from ddjax.mixing.compression import COMPRESSORS, Compressor
from ddjax.mixing.registry import MIXERS, MixerEntry

__all__ = [
    "ATTACKS",
    "COMPRESSORS",
    "MIXERS",
    "AttackEntry",
    "Compressor",
    "MixerEntry",
    "adaptive",
    "average",
    "byzantine",
    "check_mixing",
    "choco",
    "clipped_gossip",
    "delayed",
    "encoded",
    "geometric_median",
    "gossip",
    "krum",
    "low_rank",
    "median",
    "per_layer",
    "push_sum",
    "server",
    "tree",
    "trimmed_mean",
]
