"""Display names of algorithms, datasets and experimental conditions, as they are written in papers."""

from pathlib import PurePath

from ddjax.algorithms import ALGORITHMS

_ALGORITHMS = {
    **{
        title.lower().replace("-", "_"): title
        for title in [
            *("FedAvg", "FedAvgM", "FedAdam", "FedYogi", "FedProx", "FedDyn", "FedNova", "FedSAM", "SCAFFOLD", "MOON"),
            *("FedBN", "FedPer", "FedRep", "Ditto", "DePRL", "APFL", "pFedMe", "IFCA", "FFA-LoRA", "FedSA-LoRA"),
            *("FedMD", "FedDF", "FedCT", "DS-FL", "KT-pFL", "CMFD", "Def-KT", "IDKD", "coRLSR"),
            *("FedProto", "FedTGP", "FedGH", "LG-FedAvg", "FML", "DFedAvgM", "DFedSAM", "RelaySGD"),
            *("FedBuff", "FedAsync", "AD-PSGD"),
        ]
    },
    "async_distillation": "Asynchronous distillation",
    "choco": "CHOCO-SGD",
    "co_regularization": "Co-regularization",
    "ditto_neighbors": "Ditto on a graph",
    "dsgd": "D-SGD",
    "fed_distill": "FedDistill",
    "fedct_neighbors": "FedCT on a graph",
    "gossip": "Gossip learning",
    "local": "Local training",
    "local_dsgd": "Local D-SGD",
    "push_sum": "SGP",
    "qffl": "q-FedAvg",
    "quasi_global_momentum": "QG-DSGDm",
    "tree_dsgd": "Tree all-reduce",
}
_DATASETS = {
    **{name.lower(): name for name in ("MNIST", "EMNIST", "FEMNIST", "SVHN", "Digits", "Shakespeare")},
    "cifar10": "CIFAR-10",
    "cifar100": "CIFAR-100",
    "cinic10": "CINIC-10",
    "fashion_mnist": "Fashion-MNIST",
    "tiny_imagenet": "Tiny-ImageNet",
}
_SYMBOLS = {"dirichlet_alpha": "α", "epsilon": "ε", "client_epsilon": "ε", "devices": "N", "proximal_weight": "μ"}


def algorithm_title(spec: str) -> str:
    """Return an algorithm's name as written in papers, such as `FedAvg`; a user's algorithm may set its own title."""
    name, _, arguments = spec.partition(":")
    title = ALGORITHMS[name].title if name in ALGORITHMS else ""
    if not title and name in ALGORITHMS.own:
        title = _ALGORITHMS.get(name, name.replace("_", " ").capitalize())
    return (title or name) + f" ({arguments})" * bool(arguments)


def label_title(label: str) -> str:
    """Replace the algorithm's name in a curve label with its name in papers: `fedavg, ring` becomes `FedAvg, ring`."""
    algorithm, comma, rest = label.partition(", ")
    return algorithm_title(algorithm) + comma + rest if algorithm.partition(":")[0] in ALGORITHMS else label


def value_title(name: str, value: str, flag: str = "") -> str:
    """Format the value of the setting `name` as a heading, such as `CIFAR-10` or `α = 0.1`.

    If `flag` is given, it is shown wherever the heading would otherwise show `name`.
    """
    if name == "algorithm":
        return algorithm_title(value)
    if name == "dataset":
        stem = PurePath(value).name.removesuffix(".npz").removesuffix(".csv")
        return _DATASETS.get(stem, stem)
    if name in ("topology", "models", "consensus", "partition") and value:
        return value
    return f"{_SYMBOLS.get(name, (flag or name).replace('_', ' '))} = {value.removesuffix('.0') or 'none'}"
