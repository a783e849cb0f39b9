"""The scripts in `examples/`, in a tiny size."""

import sys

import pandas as pd
import pytest
from testlib.manual import ROOT

pytestmark = pytest.mark.second_tier("docs")

TINY = {
    "convergence_study": ["--algorithms=dsgd", "--target_error=0.01"],
    "device_counts": ["--rounds=2"],
    "different_architectures": ["--rounds=2"],
    "own_algorithm": ["--rounds=2", "--learning_rates=0.1,0.3"],
}


@pytest.mark.parametrize("script", sorted(ROOT.glob("examples/*.py")), ids=lambda script: script.stem)
def test_an_example_finishes_its_runs_and_draws_its_figure(script, tmp_path, launch):
    process = launch(
        [sys.executable, script, "--devices=4", "--seeds=1", f"--output_dir={tmp_path}", *TINY[script.stem]]
    )
    _, errors = process.communicate()
    assert process.returncode == 0, errors
    assert {*pd.read_csv(tmp_path / "results.csv")["status"]} == {"done"}
    assert (tmp_path / "figure.png").stat().st_size


def test_a_forgotten_flag_name_is_refused(tmp_path, launch):
    process = launch([sys.executable, ROOT / "examples/different_architectures.py", "photos"], cwd=tmp_path)
    _, errors = process.communicate()
    assert (process.returncode, errors) == (2, "unexpected argument 'photos'; write flags as --name=value\n")
