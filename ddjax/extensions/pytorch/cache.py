"""Disk cache of PyTorch modules that have been converted to JAX and verified.

The files are kept in the folder of JAX's compilation cache. Their content is trusted, just like that of JAX's own files
in this folder.
"""

import contextlib
import functools
import hashlib
import io
import pickle
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import jax
import numpy as np
import torch

from ddjax import models
from ddjax.backend.host import cache_folder
from ddjax.extensions.pytorch.graph import Graph
from ddjax.extensions.pytorch.values import OPERATIONS


def find_cache_file(*key: Any) -> Path | None:
    """Return the path of the file that caches the PyTorch conversion identified by `key`.

    `key` consists of plain Python values. Return `None` if JAX's compilation cache is disabled.
    """
    config: Any = jax.config
    if not (config.jax_compilation_cache_dir and config.jax_enable_compilation_cache and (folder := cache_folder())):
        return None
    versions = sys.version, torch.__version__, torch.version.git_version, jax.__version__, np.__version__
    operations = [(name, getattr(function, "__module__", "")) for name, function in OPERATIONS.items()]
    digest = hashlib.sha256(repr((key, versions, sorted(operations), _digest_converter())).encode())
    return folder / f"torch-{digest.hexdigest()}"


@functools.cache
def _digest_converter() -> str:
    """Hash the Python sources of the converter, and those of `ddjax.models`, whose layers it uses."""
    sources = sorted(path for file in (__file__, models.__file__) for path in Path(file).parent.rglob("*.py"))
    return hashlib.sha256(b"".join(path.read_bytes() for path in sources)).hexdigest()


class _Writer(pickle.Pickler):
    def persistent_id(self, value: Any) -> str | None:
        """Pickle a JAX operation as its name, because most operations are closures, which cannot be pickled."""
        names = (name for name, function in OPERATIONS.items() if function is value)
        return next(names, None) if callable(value) else None


class _Reader(pickle.Unpickler):
    def persistent_load(self, name: str) -> Callable:
        """Look up an operation by its name."""
        return OPERATIONS[name]


def load_programs(path: Path) -> tuple[Graph, Graph] | None:
    """Load a converted module's training and evaluation graphs; return `None` if the file is missing or damaged."""
    try:
        content = path.read_bytes()
    except OSError:
        return None
    checksum = content[:32]
    data = content[32:]
    return _Reader(io.BytesIO(data)).load() if hashlib.sha256(data).digest() == checksum else None


def store_programs(path: Path, training: Graph, evaluation: Graph) -> None:
    """Write a converted module's training and evaluation graphs to the cache file `path`, ignoring failures.

    The write is atomic, so other processes never see a partial file.
    """
    data = io.BytesIO()
    # An `AttributeError` means a step that is a local function.
    with contextlib.suppress(OSError, pickle.PicklingError, AttributeError):
        _Writer(data).dump((training, evaluation))
        path.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=path.parent) as work:
            (new := Path(work) / "new").write_bytes(hashlib.sha256(data.getvalue()).digest() + data.getvalue())
            new.replace(path)
