"""Tables of the names that modules, functions and classes had in earlier releases.

The import hook in the module `imports` uses these tables to find the current names.
"""

import functools
import sys
from collections.abc import Callable
from typing import Any

from ddjax.deprecated import moved, renamed

_ALGORITHMS = ("co_regularization", "distillation", "dsgd", "dynamic_averaging", "fedavg", "fedmd", "gossip", "local")

# Module of a released version → module that has its contents today.
MODULES = {
    **moved.MODULES,
    "accounting": "simulation.accounting",
    "algorithms.averaging": "algorithms",
    "algorithms.federated": "algorithms",
    "checkpoint": "simulation.checkpoint",
    "compression": "mixing.compression",
    "convergence": "theory.convergence",
    "convolution": "models.convolution",
    "data.npz": "data.readers.npz",
    "data.sources": "data",
    "dense": "models.dense",
    "endpoint": "theory.endpoint",
    "graphs": "networks.graphs",
    "learners": "learning",
    "least_squares": "theory.least_squares",
    "losses": "learning.losses",
    "memory": "simulation.memory",
    "metrics": "simulation.metrics",
    "mixers": "mixing",
    "rates": "theory.rates",
    "simulate": "simulation",
    "supervised": "learning.supervised",
    "tasks": "learning.tasks",
    "topology": "networks",
}
# Name of a released version → a later name. If the former is a module today, only a call of the module is deprecated.
NAMES = {
    **{
        f"{module}.{old}": new if "." in new else f"{MODULES.get(module, module)}.{new}"
        for module, names in renamed.NAMES.items()
        for old, new in names.items()
    },
    "NonFiniteError": "DivergedError",
    "Learners": "Population",
    "centralized": "pool",
    "evaluations": "iterate",
    "learner": "supervised_learner",
    "models.modules.is_torch": "models.recognition.is_torch",
    "models.modules.module_features": "models.features.module_features",
    "algorithms.centralized": "pool",
    **{f"algorithms.{name}": name for name in _ALGORITHMS},
    **{f"algorithms.{name}.State": "types.DevicesState" for name in ("def_kt", "ds_fl", "fedmd", "local")},
    "convergence.end_points": "theory.examination.examine_devices",
    "convergence.of_averaging": "theory.convergence.measure_averaging",
    "convergence.of_devices_alone": "theory.convergence.measure_separate",
    "convergence.of_distillation": "theory.convergence.measure_distillation",
    "data.load": "load_dataset",
    "data.npz": "data.read_npz",
    "data.sources.load": "load_dataset",
    "data.sources.npz": "data.read_npz",
    "data.sources.synthetic_classification": "data.synthetic.synthetic_classification",
    "data.sources.synthetic_regression": "data.synthetic.synthetic_regression",
    "experiments.records.known": "experiments.numbers.scores.known",
    "experiments.records.shown": "experiments.numbers.scores.shown",
    "experiments.records.brief": "experiments.numbers.scores.brief",
    "experiments.records.spread": "experiments.numbers.scores.spread",
    "graphs.GRAPHS": "networks.TOPOLOGIES",
    "graphs.graph": "networks.build_graph",
    "learners.Learners": "Population",
    "learners.select": "stacked.select",
    "least_squares.curvatures": "theory.least_squares_rates.curvatures",
    "least_squares.factor": "theory.least_squares_rates.factor",
    **{f"mixing.{name}": name for name in ("adaptive", "choco", "encoded", "push_sum", "server", "weighted_average")},
    "mixing.gossip": "mixing.gossip.gossip",
    "mixing.over": "stacked.expand",
    "mixing.split": "stacked.unflatten",
    "mixing.stacked_bytes": "stacked.stacked_bytes",
    "models.CNN": "models.cnn.CNN",
    "models.Linear": "models.linear.Linear",
    "models.MLP": "models.mlp.MLP",
    "models.model": "build_model",
    "networks.Drawn": "networks.Network",
    "networks.Sparse": "networks.Links",
    "networks.sparse": "networks.from_matrices",
    "sharding.parts": "sharding.shard_count",
    "simulate.evaluations": "iterate",
    "supervised.learner": "supervised_learner",
    "tasks.of": "learning.infer_task",
    "topology.GRAPHS": "networks.TOPOLOGIES",
    "topology.PRODUCTS": "networks.topology.PRODUCTS",
    "topology.STOCHASTIC": "networks.checks.STOCHASTIC",
    "topology.default_weights": "networks.weights.default_weights",
    "topology.graph": "networks.build_graph",
    "topology.topology": "build_topology",
    "types.InputError": "InputError",
    "types.NonFiniteError": "DivergedError",
    "types.suggest": "errors.suggest",
}


def _matrix(network: Any) -> Any:
    """Return the `MixingMatrix` of a `NetworkRound` or of an array `[N, N]`."""
    networks = sys.modules["ddjax.networks"]
    matrix = network.received if isinstance(network, networks.NetworkRound) else network
    return matrix if isinstance(matrix, networks.MixingMatrix) else networks.Dense(matrix)


def _check_mixing_matrix(matrix: Any, stochastic: str = "doubly") -> None:
    """Check that a dense or sparse mixing matrix `[N, N]` is valid; this replaces a function of ddjax 0.1."""
    networks = sys.modules["ddjax.networks"]
    network = networks.as_network(matrix.toarray() if hasattr(matrix, "toarray") else matrix)
    networks.check_network(network, stochastic)


def _convolutional(ddjax: Any) -> tuple[str, ...]:
    entries = ddjax.models.MODELS.entries()  # asking the network of a file would construct it
    return tuple(e.name for e in entries if not isinstance(e, ddjax.models.modules.NetworkEntry) and e.convolutional)


def _accounting(name: str) -> Callable:
    """Return a factory that builds the ddjax 0.1 version of the function `name` in `simulation.accounting`.

    That version also accepts a mixing matrix as the network. The network may be omitted if devices communicate only
    with a server.
    """

    def make(ddjax: Any) -> Callable:
        def count(messages: Any, message_bytes: Any, devices: int = 1, network: Any = None) -> Any:
            matrix = [[1.0] * devices] * devices if network is None else network
            return getattr(ddjax.simulation.accounting, name)(
                messages, message_bytes, ddjax.networks.as_network(matrix)
            )

        return count if name == "count" else lambda messages, sizes, network=None: count(messages, sizes, 1, network)

    return make


# Name of 0.1 without an equal today → how to write it today, and a function of the package that makes its replacement.
FORMS: dict[str, tuple[str, Callable[[Any], Any]]] = {
    "accounting.by_link": ("simulation.accounting.by_link(messages, message_bytes, network)", _accounting("by_link")),
    "accounting.count": ("simulation.accounting.count(messages, message_bytes, network)", _accounting("count")),
    "compression.compressor": (
        "mixing.COMPRESSORS.parse(spec).build()",
        lambda ddjax: lambda spec: ddjax.mixing.COMPRESSORS.parse(spec).build(),
    ),
    "learners.CONVOLUTIONAL": ("models.MODELS[name].convolutional", _convolutional),
    "losses.DIVERGENCES": (
        "learning.DIVERGENCES[name].build()",
        lambda ddjax: {entry.name: entry.build() for entry in ddjax.learning.DIVERGENCES.entries()},
    ),
    "mixing.push_targets": (
        "networks.MixingMatrix.push_targets(key)",
        lambda ddjax: lambda key, mixing_matrix: _matrix(mixing_matrix).push_targets(key),
    ),
    "models.CONVOLUTIONAL": ("models.MODELS[name].convolutional", _convolutional),
    "models.ResNet14": ("models.resnet.ResNet(2, …)", lambda ddjax: functools.partial(ddjax.models.resnet.ResNet, 2)),
    "networks.at": (
        "networks.Network.at_round(key, round)",
        lambda ddjax: (
            lambda mixing_matrix, key, round: ddjax.networks.as_network(mixing_matrix).at_round(key, round).received
        ),
    ),
    "networks.dense": ("networks.MixingMatrix.dense()", lambda ddjax: lambda matrix: _matrix(matrix).dense()),
    "networks.links": ("networks.MixingMatrix.links()", lambda ddjax: lambda matrix: _matrix(matrix).links()),
    "networks.pushes": (
        "networks.MixingMatrix.pushes(targets)",
        lambda ddjax: lambda matrix, targets: _matrix(matrix).pushes(targets),
    ),
    "networks.row_stochastic": (
        "networks.MixingMatrix.weighted(diagonal, weights)",
        lambda ddjax: lambda matrix, own, weights: _matrix(matrix).weighted(own, weights),
    ),
    "supervised.optimizer": (
        "learning.OPTIMIZERS[name].build(learning_rate)",
        lambda ddjax: lambda name, learning_rate: ddjax.learning.OPTIMIZERS[name].build(learning_rate),
    ),
    "supervised.optimizers": (
        "learning.OPTIMIZERS",
        lambda ddjax: lambda: {entry.name: entry.build for entry in ddjax.learning.OPTIMIZERS.entries()},
    ),
    "topology.CHANGING": (
        "networks.TOPOLOGIES[name].whole",
        lambda ddjax: {entry.name: entry.usage for entry in ddjax.networks.TOPOLOGIES.entries() if entry.whole},
    ),
    "topology.check_mixing_matrix": ("networks.check_network(network)", lambda ddjax: _check_mixing_matrix),
    "topology.quickest_product": (
        "networks.topology.is_sparse(matrix)",
        lambda ddjax: lambda matrix: "gather" if ddjax.networks.topology.is_sparse(matrix) else "dense",
    ),
}
