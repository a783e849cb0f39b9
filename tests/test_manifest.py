"""The core works without its extensions, and the manifest says what they offer."""

import json
import os
import runpy
import shutil
import subprocess
import sys
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

import ddjax
from ddjax import manifest
from ddjax.registry import find_registry
from ddjax.settings.checks import check_entries
from ddjax.settings.fields import builtin_fields
from ddjax.settings.measurements import MEASUREMENTS, list_reported
from ddjax.settings.parameters import setting_fields
from ddjax.settings.settings import Settings
from ddjax.settings.usage import NAMING

ROOT = Path(__file__).parents[1]
SWEEP = """
import sys
import ddjax_command

sys.argv[0] = "ddjax"
code = ddjax_command.main()
print(ddjax_command.__file__, *(name for name in sys.modules if name.partition(".")[0] == "ddjax"))
sys.exit(code)
"""


@pytest.mark.slow
def test_the_manifest_is_what_the_extensions_register():
    text = runpy.run_path(str(ROOT / "docs/generate_manifest.py"))["manifest_file"]()
    assert (ROOT / "ddjax/manifest.json").read_text("utf-8") == text, "run docs/generate_manifest.py"


def test_every_name_of_the_manifest_leads_to_its_object():
    content = json.loads((ROOT / "ddjax/manifest.json").read_bytes())
    for kind, summaries in content["entries"].items():
        assert [find_registry(kind)[name].name for name in summaries] == [*summaries]
    assert [getattr(ddjax, name).__name__ for name in manifest.__all__] == manifest.__all__
    assert {*manifest.__all__} <= {*dir(ddjax)}
    assert content["settings"].keys() <= builtin_fields(Settings).keys()
    assert ddjax.algorithms.methods.baselines.beer.__name__ == "beer"
    with pytest.raises(AttributeError):
        ddjax.beer  # noqa: B018


def test_the_built_in_entries_name_only_settings_that_exist():
    """A run checks this only for the user's entries, because it does not load all of ddjax's."""
    check_entries()
    for entry in (entry for registry in NAMING for entry in registry.entries()):
        names = {
            *entry.names,
            *(name for kind in ("refuses", "defaults", "fixed") for name in getattr(entry, kind, ())),
        }
        assert names <= setting_fields(Settings).keys(), entry.name


@pytest.mark.parametrize("metric", ["accuracy", "mse"])
def test_the_templates_of_the_manifest_give_what_the_measurements_report(metric):
    reported = [entry.reported(metric, "test score") for entry in MEASUREMENTS.entries()]
    assert list_reported(metric, "test score") == {key: item for items in reported for key, item in items.items()}


@pytest.mark.slow
def test_a_sweep_gives_the_same_results_without_the_extensions(tmp_path):
    rng = np.random.default_rng(0)
    x, y = rng.integers(0, 256, (100, 4, 4), np.uint8), rng.integers(0, 3, 100)
    np.savez(tmp_path / "data.npz", x_train=x[:80], y_train=y[:80], x_test=x[80:], y_test=y[80:])
    core = tmp_path / "core"
    shutil.copytree(ROOT / "ddjax", core / "ddjax")
    shutil.copy(ROOT / "ddjax_command.py", core)
    shutil.rmtree(core / "ddjax/extensions")
    flags = "--dataset=data.npz --algorithm=distillation,local,dsgd,fedavg --devices=4 --models=linear --rounds=2"
    results = []
    for root in core, ROOT:
        folder = tmp_path / f"sweep{len(results)}"
        command = [sys.executable, "-c", SWEEP, "sweep", *flags.split(), "--seeds=1", f"--output_dir={folder}"]
        variables = os.environ | {"PYTHONPATH": str(root)}
        done = subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, encoding="utf-8", timeout=600)
        assert done.returncode == 0, done.stderr
        origin, _, modules = done.stdout.splitlines()[-1].partition(".py ")
        assert Path(origin).parent == root
        assert "ddjax.extensions" not in modules
        assert len(modules.split()) <= 450
        results.append(pd.read_csv(folder / "results.csv"))
    assert results[0]["cell"].nunique() == 4
    pd.testing.assert_frame_equal(*results, check_exact=True)
