"""Handling of PyTorch modules that are compiled, wrapped for several GPUs, on a GPU, or already trained."""

import copy
import math
from typing import Any

import torch

# Name of a wrapper's class → its attribute that holds the model.
_WRAPPERS = {"OptimizedModule": "_orig_mod", "DataParallel": "module", "DistributedDataParallel": "module"}


class _Wrapper(torch.nn.Module):
    """Module that only calls its child, so that parameters keep the names that they have in the user's wrapper."""

    def forward(self, *inputs: Any, **options: Any) -> Any:
        return next(self.children())(*inputs, **options)


def bypass_wrappers(module: torch.nn.Module) -> torch.nn.Module:
    """Return an equivalent module that is on the CPU and uses neither `torch.compile` nor `DataParallel`.

    The given module is not modified. If it needs no change, the same object is returned.
    """
    if not all(parameter.is_cpu or parameter.is_meta for parameter in module.parameters()):
        module = copy.deepcopy(module).cpu()
    if not any(type(part).__name__ in _WRAPPERS or part._compiled_call_impl for part in module.modules()):
        return module
    if child := _WRAPPERS.get(type(module).__name__):
        plain: torch.nn.Module = _Wrapper()
        plain.add_module(child, bypass_wrappers(module._modules[child]))  # type: ignore[arg-type]
        return plain
    plain = copy.copy(module)  # which drops the compiled call
    plain._modules = {name: None if part is None else bypass_wrappers(part) for name, part in module._modules.items()}
    return plain


def has_trained_weights(first: torch.nn.Module, second: torch.nn.Module) -> bool:
    """Return whether a model seems to come with trained weights, given two separately constructed instances.

    A dense or convolutional layer counts as trained only if its weights are equal in both instances and exceed the
    range `±1 / √fan_in`, from which PyTorch's default initialization draws them.
    """
    for layer, twin in zip(first.modules(), second.modules(), strict=False):
        weight = dict(layer.named_parameters(recurse=False)).get("weight")
        is_linear = isinstance(layer, torch.nn.Linear | torch.nn.Conv1d | torch.nn.Conv2d | torch.nn.Conv3d)
        if not is_linear or weight is None:
            continue
        if torch.nn.parameter.is_lazy(weight) or not weight.numel():
            continue
        largest = float(weight.detach().abs().max()) * math.sqrt(weight[0].numel())
        exceeds_default_range = largest > 1.01
        has_many_values = weight[0].detach().unique().numel() > 2  # unlike a constant or an identity matrix
        if exceeds_default_range and has_many_values and torch.equal(weight, twin.weight):  # type: ignore[arg-type]
            return True
    return False
