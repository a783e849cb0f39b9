"""Fingerprints: hashes that identify the computation of a PyTorch module.

Source files are not enough to identify a module, because its computation may also depend on arguments, global
variables, files and the environment. A fingerprint is therefore computed from an actual forward pass. The fingerprint
covers each PyTorch function that is called, the arguments of each call, and the earlier calls that produced these
arguments. It also covers the values of all tensors other than parameters. Because the module may behave differently for
other batch sizes, the fingerprint includes three more things: the arithmetic and comparisons on tensor sizes, the
bytecode of the functions that call PyTorch, and the plain values (such as numbers and strings) stored in the global
variables of these functions or in the layers' attributes.
"""

import hashlib
import inspect
import types
from collections.abc import Callable
from pathlib import Path
from typing import Any, cast

import numpy as np
import torch
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_leaves

from ddjax.extensions.pytorch.tracing import in_mode

_PLAIN = (bool, int, float, complex, str, type(None), type(...), np.number, np.bool_)
_OPTIONS = (torch.dtype, torch.device, torch.layout, torch.memory_format)
_SIZE_QUERIES = {"size", "shape", "numel", "nelement", "stride"}
# With these, a call may take another path for other data.
_VALUE_QUERIES = {"item", "tolist", "numpy", "equal", "allclose", "is_nonzero", "__contains__", "__array__"}
_VALUE_QUERIES |= {"__bool__", "__int__", "__float__", "__index__"}
_TORCH = str(Path(torch.__file__).parent)


class _OpaqueError(Exception):
    """Error raised if a forward pass does something that the hash of the module's computation cannot capture."""


class _Size(int):
    """Integer that is, or is computed from, a tensor size; each operation on it is added to a module's fingerprint."""

    log: _CallLog
    number: int


def _make_logged_operator(name: str) -> Callable:
    def apply(size: _Size, *operands: Any) -> Any:
        size.log.add(name, size, operands)
        result = getattr(int, name)(size, *operands)
        return size.log.watch(result) if name not in ("__int__", "__hash__") else result

    return apply


for _name in ("add", "sub", "mul", "floordiv", "truediv", "mod", "divmod", "pow", "and", "or", "lshift", "rshift"):
    for _side in ("", "r"):
        setattr(_Size, f"__{_side}{_name}__", _make_logged_operator(f"__{_side}{_name}__"))
for _name in ("eq", "ne", "lt", "le", "gt", "ge", "neg", "abs", "bool", "int", "float", "hash"):
    setattr(_Size, f"__{_name}__", _make_logged_operator(f"__{_name}__"))


class _CallLog(TorchFunctionMode):
    """Hashes all calls of PyTorch functions that a module makes during a forward pass.

    Attributes:
      digest: running hash of everything that has been passed to `add`.
      opaque: whether the forward pass did something that the hash cannot capture. This is a flag, because the module's
        code could catch an exception.
    """

    def __init__(self) -> None:
        super().__init__()
        self.digest = hashlib.sha256()
        self.opaque = False
        self._tensors: dict[int, tuple[int, torch.Tensor]] = {}  # kept, so that no other tensor gets the same id
        self._sizes = 0
        self._codes = set[types.CodeType]()

    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        """Add a call of a PyTorch function to the hash, and run the function."""
        owner = function.__self__ if function.__name__ in ("__get__", "__set__") else function
        owner = getattr(owner, "fget", owner)
        origin = getattr(owner, "__objclass__", owner).__module__ or "torch"
        self.opaque |= origin.partition(".")[0] != "torch" or origin.startswith("torch._ops")
        self.opaque |= owner.__name__ in _VALUE_QUERIES
        modes = torch.is_grad_enabled(), torch.is_autocast_enabled("cpu")
        self.add(origin, owner.__qualname__, function.__name__, modes, args, kwargs)
        self._add_callers()
        result = function(*args, **(kwargs or {}))
        for part in tree_leaves(result):
            if isinstance(part, torch.Tensor):
                self.declare(part)
        return self.watch(result) if owner.__name__ in _SIZE_QUERIES else result

    def declare(self, tensor: torch.Tensor) -> None:
        """Add a tensor's identity, shape and dtype to the hash, but not its values.

        The values are not needed, because the tensor is an input or the result of calls that are already hashed.
        """
        self._tensors.setdefault(id(tensor), (len(self._tensors), tensor))
        self.add(tensor)

    def watch(self, value: Any) -> Any:
        """Wrap an integer, or each integer of a shape, in a `_Size`, so that later operations on it are hashed."""
        if isinstance(value, tuple):
            return type(value)(map(self.watch, value))
        if not isinstance(value, int) or isinstance(value, bool):
            return value
        size = _Size(value)
        self._sizes += 1
        size.log, size.number = self, self._sizes
        return size

    def add(self, *values: Any) -> None:
        """Add values to the digest."""
        try:
            with torch._C.DisableTorchFunction():
                self.digest.update(repr(self._describe(values)).encode())
        except _OpaqueError:
            self.opaque = True

    def _describe(self, value: Any) -> Any:
        if isinstance(value, _Size):
            return "size", value.number, int.__repr__(value)
        if isinstance(value, _PLAIN + _OPTIONS):
            return repr(value)
        if isinstance(value, list | tuple):
            return type(value).__name__, [*map(self._describe, value)]
        if isinstance(value, dict):
            return "dict", self._describe([*value.items()])
        if isinstance(value, slice):
            return "slice", self._describe([value.start, value.stop, value.step])
        if isinstance(value, np.ndarray) and not value.dtype.hasobject:
            return value.shape, str(value.dtype), hashlib.sha256(value.tobytes()).hexdigest()
        if type(value) not in (torch.Tensor, torch.nn.Parameter):
            raise _OpaqueError  # such as a hook
        if isinstance(value.grad_fn, torch.autograd.function.BackwardCFunction):
            raise _OpaqueError  # the `backward` of an `autograd.Function` does not run here
        if id(value) in self._tensors:
            return "tensor", self._tensors[id(value)][0], str(value.dtype), tuple(value.shape), value.requires_grad
        if value.requires_grad:
            raise _OpaqueError  # not a constant, but computed out of sight
        return "constant", str(value.dtype), self._describe(value.numpy(force=True))

    def _add_callers(self) -> None:
        """Hash the call stack of the current PyTorch call: the line and the bytecode of each caller outside PyTorch."""
        frame = inspect.currentframe()
        while frame and (code := frame.f_code) is not fingerprint_module.__code__:
            if not code.co_filename.startswith(_TORCH):
                self.add(Path(code.co_filename).name, frame.f_lineno, frame.f_lasti)
                if code not in self._codes:
                    self._codes.add(code)
                    named = {name: frame.f_globals.get(name) for name in code.co_names}
                    self.add(code.co_code.hex(), _plain_items(named), _plain_items(dict(enumerate(code.co_consts))))
            frame = frame.f_back


def _plain_items(values: dict) -> dict:
    return {name: value for name, value in values.items() if isinstance(value, _PLAIN)}


def fingerprint_module(module: torch.nn.Module, training: bool, example: torch.Tensor) -> str | None:
    """Hash the computation that a module performs on `example`, in training or in evaluation mode.

    The hash does not depend on the values of the parameters. The module is not modified.

    Returns:
      The hash, or `None` if the computation cannot be hashed. That is the case if the forward pass fails, if it reads
        the values of a tensor in Python, or if it uses a custom backward pass, a gradient hook or a custom operator.
    """
    log = _CallLog()
    parameters = dict(module.named_parameters())
    tables = [(table, dict(table)) for part in module.modules() for table in (part._parameters, part._buffers)]
    try:
        tensors = {name: tensor.detach().clone() for name, tensor in [*parameters.items(), *module.named_buffers()]}
        for name, tensor in tensors.items():
            log.add(name, tensor.requires_grad_(parameters[name].requires_grad).shape if name in parameters else tensor)
            log.declare(tensor)
        log.add([name for name, _ in module.named_parameters(remove_duplicate=False)])
        for name, part in module.named_modules():
            log.add(name, type(part).__name__, _plain_items(vars(part) | {"training": None}))
            log.opaque |= bool(part._backward_hooks or part._backward_pre_hooks)
        x = example.clone()
        log.declare(x)
        with in_mode(module, training), torch.random.fork_rng(devices=[]), torch.enable_grad(), log:
            outputs = torch.func.functional_call(module, tensors, (x,))
        log.add(tree_leaves(outputs))
    except Exception:  # of any type, from the user's code; the conversion explains it
        return None
    finally:  # `functional_call` leaves its copies in a layer that the module holds under two names
        for table, original in tables:
            cast(dict, table).update(original)
    return None if log.opaque else log.digest.hexdigest()
