"""Write `ddjax/manifest.json` from the extensions."""

import ast
import importlib
import json
from pathlib import Path

from ddjax import manifest, registry
from ddjax.algorithms import AlgorithmEntry
from ddjax.data import DatasetEntry
from ddjax.settings.measurements import Measurement

FILE = Path(manifest.__file__).with_suffix(".json")
PREFIX = "ddjax.extensions."


def import_extensions():
    """Import all modules in the order of their names, except any that need a missing extra."""
    modules = []
    for path in sorted(FILE.parent.glob("extensions/**/[!_]*.py")):
        try:
            modules.append(importlib.import_module(".".join(path.relative_to(FILE.parents[1]).with_suffix("").parts)))
        except ModuleNotFoundError as error:
            if error.name.startswith("ddjax"):
                raise
    return modules


def summarize_entry(entry, module):
    """Return the attributes that ddjax reads of all entries of a registry, and so needs before it imports this one."""
    summary = {"module": module, "usage": entry.usage, "names": sorted({*entry.names})}
    if isinstance(entry, registry.ConfiguredEntry):
        summary["declared"] = entry.declared
    if isinstance(entry, AlgorithmEntry):
        summary |= {"family": entry.family, "title": entry.title, "traits": sorted(entry.traits), "fixed": entry.fixed}
    if isinstance(entry, DatasetEntry):
        summary |= {"form": entry.form, "suffixes": entry.suffixes}
    if isinstance(entry, Measurement):
        summary["reported"] = entry.reported("{metric}", "{label}")
    return summary


def list_entries():
    """Return kind → name → summary; the entries of a kind are in the order of their modules."""
    entries = {}
    for kind in sorted(registry._registries, key=lambda kind: kind.kind):
        for name, module in sorted(kind.own.modules.items(), key=lambda item: item[1]):
            if module.startswith(PREFIX):
                entries.setdefault(kind.kind, {})[name] = summarize_entry(kind.own[name], module)
    return entries


def describe_setting(field):
    """Return the arguments of `setting`, with names in the place of objects."""
    about = {"default": field.default, **field.metadata, "role": field.metadata["role"].name}
    return about | {"registry": about["registry"].kind} if "registry" in about else about


def list_public_names():
    """Return name → module, for what `manifest.py` imports for type checkers."""
    nodes = [
        node for node in ast.walk(ast.parse(FILE.with_suffix(".py").read_bytes())) if isinstance(node, ast.ImportFrom)
    ]
    return {alias.name: node.module for node in nodes if node.module.startswith(PREFIX) for alias in node.names}


def format_json(value, levels, indent=""):
    """Write the outer `levels` of dictionaries with a line for each item, so that changes are easy to review."""
    if not levels:
        return json.dumps(value)
    lines = [
        f"{indent} {json.dumps(key)}: {format_json(item, levels - 1, indent + ' ')}" for key, item in value.items()
    ]
    return "{\n" + ",\n".join(lines) + f"\n{indent}}}"


def manifest_file():
    """Return the text of the manifest."""
    declared = [getattr(module, "SETTINGS", {}) for module in import_extensions()]
    settings = {name: describe_setting(field) for fields in declared for name, field in fields.items()}
    parts = {"names": (list_public_names(), 1), "settings": (settings, 1), "entries": (list_entries(), 2)}
    return "{\n" + ",\n".join(f' "{key}": {format_json(*part, " ")}' for key, part in parts.items()) + "\n}\n"


if __name__ == "__main__":
    FILE.write_text(manifest_file(), "utf-8")
