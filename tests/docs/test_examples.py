"""The scripts in `examples/`, in a tiny size."""

import sys

import numpy as np
import pandas as pd
import pytest
from testlib.manual import ROOT

pytestmark = pytest.mark.second_tier("docs")

TINY = {
    "convergence_study": ["--algorithms=dsgd", "--target_error=0.01"],
    "device_counts": ["--rounds=2"],
    "different_architectures": ["--rounds=2"],
    "own_algorithm": ["--rounds=2", "--learning_rates=0.1,0.3"],
    "published_protocol": ["--rounds=2", "--neighbors=2"],
}


@pytest.mark.parametrize("script", [ROOT / f"examples/{name}.py" for name in TINY], ids=lambda script: script.stem)
def test_an_example_finishes_its_runs_and_draws_its_figure(script, tmp_path, launch):
    process = launch(
        [sys.executable, script, "--devices=4", "--seeds=1", f"--output_dir={tmp_path}", *TINY[script.stem]]
    )
    _, errors = process.communicate()
    assert process.returncode == 0, errors
    assert {*pd.read_csv(tmp_path / "results.csv")["status"]} == {"done"}
    assert (tmp_path / "figure.png").stat().st_size


def test_the_figures_of_a_paper_are_drawn(tmp_path, launch):
    assert {script.stem for script in ROOT.glob("examples/*.py")} == {*TINY, "paper_figures"}
    rng = np.random.default_rng(0)
    y = rng.integers(4, size=9000)
    x = rng.normal(np.eye(4)[y]).astype(np.float32)
    np.savez(tmp_path / "blobs.npz", x_train=x[:8000], y_train=y[:8000], x_test=x[8000:], y_test=y[8000:])
    flags = ["--dataset=blobs.npz", "--devices=10", "--rounds=2", "--seeds=1", "--output_dir=out"]
    process = launch([sys.executable, ROOT / "examples/paper_figures.py", *flags], cwd=tmp_path)
    _, errors = process.communicate()
    assert process.returncode == 0, errors
    assert len([*tmp_path.glob("out/*.pdf")]) == 6


def test_a_forgotten_flag_name_is_refused(tmp_path, launch):
    process = launch([sys.executable, ROOT / "examples/different_architectures.py", "photos"], cwd=tmp_path)
    _, errors = process.communicate()
    assert (process.returncode, errors) == (2, "unexpected argument 'photos'; write flags as --name=value\n")
