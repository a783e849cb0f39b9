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
from ddjax.mixing.average import row_average
from ddjax.mixing.byzantine import ATTACKS, AttackEntry, HonestStatistics, with_byzantine
from ddjax.mixing.checks import check_mixing
from ddjax.mixing.compression import COMPRESSORS, Compressor, declare_contractive, declare_unbiased
from ddjax.mixing.inboxes import mixer_from_rule
from ddjax.mixing.registry import MIXERS, MixerEntry

__all__ = [
    "ATTACKS",
    "COMPRESSORS",
    "MIXERS",
    "AttackEntry",
    "Compressor",
    "HonestStatistics",
    "MixerEntry",
    "adaptive",
    "average",
    "byzantine",
    "check_mixing",
    "choco",
    "clipped_gossip",
    "declare_contractive",
    "declare_unbiased",
    "delayed",
    "encoded",
    "geometric_median",
    "gossip",
    "krum",
    "low_rank",
    "median",
    "mixer_from_rule",
    "per_layer",
    "push_sum",
    "row_average",
    "server",
    "tree",
    "trimmed_mean",
    "with_byzantine",
]
