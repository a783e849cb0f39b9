"""PyTorch modules as users hold them: compiled, wrapped for several GPUs, on a GPU, or already trained."""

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
    """Return a module that computes the same without `torch.compile` and `DataParallel`, and on the CPU.

    The given module is not modified, and is returned itself if it needs no change.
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
    """Return whether two constructions of a model share weights that PyTorch's default initialization does not give.

    That initialization draws the weights of dense and convolutional layers from `±1 / √fan_in`.
    """
    for layer, twin in zip(first.modules(), second.modules(), strict=False):
        weight = dict(layer.named_parameters(recurse=False)).get("weight")
        is_linear = isinstance(layer, torch.nn.Linear | torch.nn.Conv1d | torch.nn.Conv2d | torch.nn.Conv3d)
        if is_linear and weight is not None and not torch.nn.parameter.is_lazy(weight) and weight.numel():
            largest = float(weight.detach().abs().max()) * math.sqrt(weight[0].numel())
            if largest > 1.01 and weight[0].detach().unique().numel() > 2 and torch.equal(weight, twin.weight):  # type: ignore[arg-type]
                return True
    return False
