"""Settings that cover each algorithm, mixer, compressor and kind of graph, for checks and benchmarks of scaling.

A case is a text such as `dsgd topology=torus`.
"""

import json
import math
import re

from flax import linen

from ddjax.mixing import MIXERS
from ddjax.mixing.compression import COMPRESSORS
from ddjax.networks.topology import TOPOLOGIES
from testlib.tiny_runs import NEEDS, SMALL_MODEL, distinct_algorithms

_ARGUMENTS = {"P": "0.1", "R": "0.3", "SPEC": "sign", "SPEC+SPEC": "ring+path"}  # any other argument is 4
COMBINATIONS = [
    "tree_dsgd compressor=sign",
    "tree_dsgd compressor=qsgd:4 topology=random_regular:4",
    "student_distillation recommended=true",
    "student_distillation participation=0.5",
    "fedavg participation=0.1",
    "scaffold participation=0.5 compressor=sign",
    "fedavg_per_architecture compressor=bits:4 models=linear:50%+mlp_12:50%",
    "distillation models=linear:50%+mlp_12:50%",
    "ad_psgd clock=lan topology=random_regular:4",
    "relaysgd topology=binary_tree",
]


class Adapted(linen.Module):
    """`tiny_runs.Small` for inputs of any size."""

    num_classes: int

    @linen.compact
    def __call__(self, x):
        x = linen.Dense(8, name="lora_A")(x.reshape(len(x), -1))
        return linen.Dense(self.num_classes, name="lora_B")(linen.LayerNorm()(x))


def _list_specs(registry):
    """Yield each entry that needs no file, with values for its arguments."""
    for entry in registry.own.values():
        names = [argument.name for argument in entry.arguments if not argument.optional]
        if "FILE" not in names:
            values = ["0.1" if entry.name.endswith("_k") else _ARGUMENTS.get(name, "4") for name in names]
            yield entry, ":".join([entry.name, *values])


def list_cases():
    cases = [*distinct_algorithms(), *COMBINATIONS]
    for entry, spec in _list_specs(MIXERS):
        graph = " topology=torus" if entry.rule else ""  # a ring has too few neighbours
        cases.append(f"dsgd mixing={spec.replace(':4', ':1')}{graph}")
        if entry.rule:
            cases.append(f"fedavg mixing={spec}")
    for entry, spec in _list_specs(COMPRESSORS):
        cases.append(f"{'distillation' if entry.name == 'top_classes' else 'dsgd'} compressor={spec}")
    return cases + [f"dsgd topology={spec}" for _, spec in _list_specs(TOPOLOGIES)]


def parse_case(case, devices):
    """Return the settings of a case, with about this number of devices."""
    algorithm, *words = case.split()
    settings = {"algorithm": algorithm, "devices": devices, "models": "linear"} | NEEDS.get(algorithm, {})
    if settings["models"] != "linear":
        settings["models"] = Adapted if settings["models"] is SMALL_MODEL else "mlp_12"
    if algorithm == "dynamic_averaging":  # which would otherwise send nothing in its first rounds
        settings["divergence_threshold"] = 0.001
    for name, value in (word.split("=") for word in words):
        settings[name] = json.loads(value) if re.fullmatch(r"[\d.]+|true", value) else value
    if settings.get("topology") == "hypercube":
        settings["devices"] = 2 ** round(math.log2(devices))
    return settings
