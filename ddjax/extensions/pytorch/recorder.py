"""Recorder of the operations with which a PyTorch module initializes its parameters."""

from collections.abc import Callable
from typing import Any

import numpy as np
import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from ddjax.errors import InputError
from ddjax.extensions.pytorch.start import Start
from ddjax.extensions.pytorch.steps import Region, Step
from ddjax.extensions.pytorch.translation import copy_tensor, name_of, options_of, translate_argument
from ddjax.extensions.pytorch.values import OPERATIONS

# Operations that do not read the tensor that they change.
_OVERWRITING = {"copy.default", "zero.default", "fill.Scalar", "fill.Tensor", "uniform.default", "normal.default"}


class Recorder(TorchDispatchMode):
    """Records how a constructor computes tensors from random numbers.

    In PyTorch, each tensor is a view of a block of memory, called its storage. An operation is recorded if it draws
    random numbers, or if it reads or writes a storage that depends on random numbers.
    """

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        """Keep PyTorch from importing its compiler, which takes two seconds, only to switch it off."""
        return False

    def __init__(self) -> None:
        super().__init__()
        self.numbers: dict[int, int] = {}
        self.storages: list[torch.UntypedStorage] = []  # kept, so that no other one gets its address
        self.sizes: list[int] = []
        self.drawn: set[int] = set()
        self.steps: list[Step] = []

    def __torch_dispatch__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        """Run an operation, and record it if it involves random numbers."""
        kwargs = kwargs or {}
        inputs = [leaf for leaf in tree_leaves((args, kwargs)) if isinstance(leaf, torch.Tensor)]
        written = [
            value
            for argument, value in zip(function._schema.arguments, args, strict=False)
            if argument.alias_info and argument.alias_info.is_write
        ]
        draws = torch.Tag.nondeterministic_seeded in function.tags
        depends = draws or any(self._storage(tensor) in self.drawn for tensor in inputs)
        replaces = name_of(function) in _OVERWRITING and args[0].numel() == self.sizes[self._storage(args[0])]
        if replaces and not draws and not any(self._storage(tensor) in self.drawn for tensor in inputs[1:]):
            self.drawn.discard(self._storage(args[0]))  # as when pretrained weights replace the random ones
            depends = False
        if depends:
            for tensor in written:
                if self._storage(tensor) not in self.drawn and tensor.numel() < self.sizes[self._storage(tensor)]:
                    self._remember(tensor)
            arguments = [translate_argument(argument, self._place) for argument in args]
            options = options_of(kwargs, self._place)
            if name_of(function) in _OVERWRITING:
                arguments[0] = self._region(args[0])
        result = function(*args, **kwargs)
        results = written or [leaf for leaf in tree_leaves(result) if isinstance(leaf, torch.Tensor)]
        views = {self._storage(tensor) for tensor in inputs} if not written else set()
        moves = torch.Tag.inplace_view in function.tags  # such as `t_`, which changes no value
        if not depends or moves or not results:
            return result
        returns_view = any(self._storage(tensor) in views for tensor in results)
        if returns_view:
            return result
        name = name_of(function)
        step = OPERATIONS.get(name) or _unsupported_operation(name)
        self.steps.append(Step(step, arguments, options, [self._region(tensor) for tensor in results], f"{name}"))
        self.drawn |= {self._storage(tensor) for tensor in results}
        return result

    def is_drawn(self, tensor: torch.Tensor) -> bool:
        """Return whether a tensor depends on random numbers."""
        return self._storage(tensor) in self.drawn

    def _storage(self, tensor: torch.Tensor) -> int:
        storage = tensor.untyped_storage()
        if storage._cdata not in self.numbers:
            self.numbers[storage._cdata] = len(self.storages)
            self.storages.append(storage)
            self.sizes.append(storage.nbytes() // tensor.element_size())
        return self.numbers[storage._cdata]

    def _region(self, tensor: torch.Tensor) -> Region:
        return Region(self._storage(tensor), int(tensor.storage_offset()), tuple(tensor.shape), tuple(tensor.stride()))

    def _place(self, tensor: torch.Tensor) -> Any:
        return self._region(tensor) if self._storage(tensor) in self.drawn else copy_tensor(tensor)

    def _remember(self, tensor: torch.Tensor) -> None:
        """Record the current contents of the memory behind `tensor`, before an operation overwrites part of it."""
        flat = tensor.as_strided((self.sizes[self._storage(tensor)],), (1,), 0)
        region = self._region(flat)
        self.steps.append(Step(OPERATIONS["copy.default"], [region, copy_tensor(flat)], {}, [region], "copy.default"))
        self.drawn.add(region.storage)

    def start(self, state: dict[str, torch.Tensor]) -> Start:
        """Return the recorded initialization of a module's tensors, which JAX can repeat with other random keys."""
        tensors = {name: self._place(tensor) for name, tensor in state.items()}
        needed = {place.storage for place in tensors.values() if isinstance(place, Region)}
        steps = []
        for step in reversed(self.steps):
            if needed & {region.storage for region in step.result}:
                arguments = step.arguments
                if step.line in _OVERWRITING:
                    target, *arguments = arguments
                    if np.prod(target.shape, dtype=int) == self.sizes[target.storage]:
                        needed.remove(target.storage)
                needed |= {part.storage for part in _find_regions([arguments, *step.options.values()])}
                steps.append(step)
        used = {region.storage for step in steps for region in step.result}
        return Start({number: self.sizes[number] for number in used}, steps[::-1], tensors)


def _find_regions(tree: Any) -> list[Region]:
    if isinstance(tree, Region):
        return [tree]
    return [region for part in tree for region in _find_regions(part)] if isinstance(tree, list) else []


def _unsupported_operation(name: str) -> Callable:
    def refuse(*arguments: Any, **options: Any) -> None:
        raise InputError(f"the model's constructor initializes its parameters with {name}, which ddjax cannot repeat")

    return refuse
