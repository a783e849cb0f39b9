"""Tools that read annotations work although ddjax and its users import some types only for the type checker."""

import importlib
import inspect
import pickle
import pkgutil
from typing import TYPE_CHECKING

import ddjax
from ddjax.experiments import Settings

if TYPE_CHECKING:
    from jax import Array


def test_every_public_function_has_a_signature():
    packages = [f"ddjax.{found.name}" for found in pkgutil.iter_modules(ddjax.__path__) if found.ispkg]
    modules = map(importlib.import_module, ["ddjax", *packages])
    public = [getattr(module, name) for module in modules for name in getattr(module, "__all__", ())]
    methods = [x for kind in filter(inspect.isclass, public) for name, x in vars(kind).items() if name[0] != "_"]
    signatures = [inspect.signature(function) for function in filter(inspect.isfunction, [*public, *methods])]
    assert inspect.signature(ddjax.report) in signatures


def test_settings_pickle_with_annotations_that_only_a_type_checker_resolves():
    def loss(outputs: Array, y: Array) -> Array:
        return (outputs - y) ** 2

    assert pickle.loads(pickle.dumps(Settings(loss=loss))).loss_function(5, 2) == 9
