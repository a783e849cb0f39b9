"""Adapters: small additions to a pretrained model, which devices train in place of its parameters."""

import collections
import copy
import functools
import math
import re
from collections.abc import Callable, Mapping
from typing import Any, cast

import torch
from torch import nn
from torch.nn.utils import parametrize

from ddjax.backend.muting import mute
from ddjax.errors import InputError
from ddjax.text import install_hint

_ALPHA = 8  # the default of `peft`; an adapter adds `α / rank · B A`
_PROJECTIONS = ("in_proj_weight", "q_proj_weight", "k_proj_weight", "v_proj_weight")  # of nn.MultiheadAttention
# Names of `A` in a layer of `peft`, and in a `_LowRankUpdate`.
_IN_LAYER = re.compile(r"(.*)lora_A\.default\.weight")
_IN_UPDATE = re.compile(r"(.*)parametrizations\.(\w+)\.\d+\.lora_A")


def with_lora(
    module: nn.Module, is_drawn: Callable[[torch.Tensor], bool], rank: int, peft_only: bool = False
) -> nn.Module:
    """Add low-rank matrices to the pretrained layers of a model, as the package `peft` does.

    LoRA (Hu et al., ICLR 2022) adds `8 / rank · B A x` to the output of a linear layer. Adapters are added to the
    layers that `peft` selects by default for this architecture. If `peft` has no default for the architecture, adapters
    are added to every linear layer, every convolution and every projection of an `nn.MultiheadAttention`. Layers with a
    tied weight also share one adapter for that weight. Layers that the constructor initializes at random, such as the
    last one, have no pretrained values and are trained in full.

    Args:
      module: the model; it is not modified.
      is_drawn: function that tells whether the model's constructor initialized a tensor at random.
      rank: rank of the matrix `B A`.
      peft_only: whether to adapt only linear layers and 2-d convolutions, using `peft` for all of them. Some of these
        adapters have no effect, or cannot be merged.

    Returns:
      A copy of the model, in which only trained parameters require a gradient.

    Raises:
      InputError: `peft` is missing, or the model has no pretrained layer.
    """
    try:
        from peft import LoraConfig, inject_adapter_in_model
        from peft.utils import TRANSFORMERS_MODELS_TO_LORA_TARGET_MODULES_MAPPING as USUAL
        from transformers.pytorch_utils import Conv1D
    except ImportError as error:
        raise InputError(f"adapters need the package peft; {install_hint('hub,torch')}") from error
    kinds: Any = nn.Linear | nn.Conv2d | Conv1D
    if not peft_only:
        kinds |= nn.Conv1d | nn.Conv3d | nn.MultiheadAttention
    weights = [
        (name, attribute)
        for name, part in module.named_modules()
        for attribute in ("weight", *_PROJECTIONS)
        if isinstance(part, kinds) and (weight := getattr(part, attribute, None)) is not None and not is_drawn(weight)
    ]
    if not weights:
        raise InputError(
            "adapters need a pretrained model, but this one starts with random weights; load its weights where the "
            "model is constructed"
        )
    architectures = {getattr(getattr(part, "config", None), "model_type", "") for part in module.modules()}
    default_targets = {layer for architecture in architectures for layer in USUAL.get(architecture, ())}
    weights = [
        (name, attribute) for name, attribute in weights if name.rpartition(".")[2] in default_targets
    ] or weights
    new = [name for name, parameter in module.named_parameters() if is_drawn(parameter)]
    # The copy has parameters of its own, but their values are in the same memory.
    shared = {id(p): nn.Parameter(p.detach(), p.requires_grad) for p in module.parameters() if not is_drawn(p)}
    adapted = copy.deepcopy(module, shared)
    trained = [adapted.get_parameter(name) for name in new]
    adapted.requires_grad_(False)
    holders = _find_holders(adapted)
    layers, parametrized = [], {}
    for name, attribute in weights:
        part = adapted.get_submodule(name)
        weight = getattr(part, attribute)
        plain = name and isinstance(part, nn.Linear | nn.Conv2d | Conv1D) and getattr(part, "groups", 1) == 1
        if peft_only or (plain and len(holders[id(weight)]) < 2):
            layers.append(name)
        else:
            parametrized[id(weight)] = weight, dict.fromkeys(holders[id(weight)] or [(part, attribute)])
    if layers:
        # `peft` takes the names in a list as suffixes, so that "1" would also select the layer "0.1".
        targets = layers if peft_only else "|".join(map(re.escape, layers))
        with mute("warnings"):  # on the transposed weights of Conv1D, which `peft` handles itself
            inject_adapter_in_model(LoraConfig(r=rank, lora_alpha=_ALPHA, target_modules=targets), adapted)
    for layer in () if peft_only else map(adapted.get_submodule, layers):
        layer.__class__ = _with_adapted_weight(cast(Any, type(layer)))
    for weight, places in parametrized.values():
        update = _LowRankUpdate(weight, rank)
        for part, attribute in places:
            parametrize.register_parametrization(part, attribute, update, unsafe=True)
    for parameter in trained:
        parameter.requires_grad = True
    return adapted


def _find_holders(module: nn.Module) -> dict[int, list[tuple[nn.Module, str]]]:
    """Map the `id` of each parameter to the `(layer, attribute name)` pairs that hold the parameter.

    A layer that is a child of several modules is listed once for each of them.
    """
    holders = collections.defaultdict(list)
    children = [child for parent in module.modules() for child in parent._modules.values() if child is not None]
    for layer in (module, *children):
        for attribute, parameter in layer.named_parameters(recurse=False, remove_duplicate=False):
            holders[id(parameter)].append((layer, attribute))
    return holders


@functools.cache
def _with_adapted_weight(kind: type) -> type:
    """Subclass a `peft` layer so that its `weight` includes the adapter, for code that reads the weight directly."""

    def weight(layer: Any) -> torch.Tensor:
        factors = layer.lora_A["default"].weight, layer.lora_B["default"].weight
        return _add_update(layer.base_layer.weight, *factors, layer.fan_in_fan_out)

    return type(kind.__name__, (kind,), {"weight": property(weight)})


class _LowRankUpdate(nn.Module):
    """Parametrization that adds `8 / rank · B A` to a weight `[outputs, …]`, with `A`, `B` initialized as in `peft`."""

    def __init__(self, weight: torch.Tensor, rank: int):
        super().__init__()
        inputs = math.prod(weight.shape[1:])
        self.lora_A = nn.Parameter(weight.new_empty(rank, inputs).uniform_(-(inputs**-0.5), inputs**-0.5))
        self.lora_B = nn.Parameter(weight.new_zeros(len(weight), rank))

    def forward(self, weight: torch.Tensor) -> torch.Tensor:
        return _add_update(weight, self.lora_A, self.lora_B)


def _add_update(weight: torch.Tensor, a: torch.Tensor, b: torch.Tensor, transposed: bool = False) -> torch.Tensor:
    update = _ALPHA / len(a) * (b.flatten(1) @ a.flatten(1))
    return weight + (update.T if transposed else update.reshape(weight.shape))


def merge_lora(module: nn.Module, trained: Mapping[str, torch.Tensor]) -> dict[str, torch.Tensor]:
    """Merge trained LoRA adapters into the weights that they adapt; other trained tensors are unchanged.

    Args:
      module: the model without adapters; it is not modified.
      trained: trained tensors, keyed by their names in the model that `with_lora` returns.

    Returns:
      The merged tensors, keyed by their names in `module`.

    Raises:
      InputError: an adapted weight is computed instead of being stored as a parameter, or an adapter of `peft` belongs
        to a grouped convolution or to a tied weight.
    """
    parameters = dict(module.named_parameters(remove_duplicate=False))
    merged = dict(trained)
    holders = _find_holders(module)
    for name in trained:
        if name in parameters or not (match := _IN_LAYER.fullmatch(name) or _IN_UPDATE.fullmatch(name)):
            continue
        in_layer = match.re is _IN_LAYER
        target = match[1] + ("weight" if in_layer else match[2])
        a = merged.pop(name)
        b = merged.pop("lora_B".join(name.rsplit("lora_A", 1)))
        weight = parameters.get(target)
        if weight is None or (in_layer and (b.shape[1] != len(a) or len(holders[id(weight)]) > 1)):
            raise InputError(
                f"the adapter of {target} cannot be merged into that weight, which is computed, or is grouped or tied "
                "in a run of an earlier version; models.weights(DEVICE) has the adapters"
            )
        transposed = in_layer and type(module.get_submodule(match[1][:-1])).__name__ == "Conv1D"
        merged[target] = _add_update(weight.detach(), a, b, transposed)
    # A layer whose weight is pretrained may have a randomly initialized bias.
    return {name.replace("base_layer.", "") if name not in parameters else name: t for name, t in merged.items()}
