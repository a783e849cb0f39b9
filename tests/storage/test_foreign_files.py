"""ddjax deletes and replaces only files that it can tell are its own."""

import numpy as np
import pandas as pd
import pytest

import ddjax
from ddjax.cli import benchmark, predict

pytestmark = pytest.mark.usefixtures("sketched")
TINY = {"algorithm": "local", "models": "linear", "devices": 2, "eval_every": 1, "host_devices": 1, "verbose": False}


def test_predictions_keep_an_input_with_a_similar_name(tmp_path):
    data = tmp_path / "patients.new.csv"
    pd.DataFrame({"size": np.random.default_rng(0).normal(size=60), "label": np.arange(60) % 2}).to_csv(
        data, index=False
    )
    before = data.read_bytes()
    ddjax.train(**TINY, rounds=1, dataset=data, target_column="label", output_dir=tmp_path / "run")
    assert predict.main(["predict", str(tmp_path / "run"), str(data), f"--output={tmp_path / 'patients.csv'}"]) == 0
    assert data.read_bytes() == before


def test_a_resumed_run_neither_reads_nor_removes_a_users_copies_of_its_tables(tmp_path):
    ddjax.train(**TINY, rounds=1, checkpoint_every=1, output_dir=tmp_path)
    copies = [tmp_path / f"{name}.new.csv" for name in ("metrics", "devices", "partition")]
    for copy in copies:
        copy.write_text("mine", "utf-8")
    run = ddjax.train(**TINY, rounds=2, checkpoint_every=1, output_dir=tmp_path, resume=True)
    assert run.metrics["round"].tolist() == [0, 1, 2]
    assert {copy.read_text("utf-8") for copy in copies} == {"mine"}


@pytest.mark.parametrize("start", [ddjax.train, ddjax.sweep])
def test_a_folder_of_another_program_is_refused_and_stays_as_it_was(tmp_path, start):
    files = {".lock": "uv", "sweep.json": '{"method": "bayes"}', "results.csv": "mine"}
    for name, text in files.items():
        (tmp_path / name).write_text(text, "utf-8")
    with pytest.raises(ddjax.InputError, match="name a new"):
        start(**TINY, rounds=1, output_dir=tmp_path)
    assert {file.name: file.read_text("utf-8") for file in tmp_path.iterdir()} == files


def test_a_benchmark_replaces_only_the_rows_of_a_benchmark(tmp_path, capsys, monkeypatch):
    monkeypatch.setattr(benchmark, "parse_targets", lambda *arguments: [])  # which needs libtpu
    file = tmp_path / "data.json"
    file.write_text('[{"age": 87}]', "utf-8")
    assert benchmark.main(["benchmark", "--target=v5e:1", f"--save={file}", f"--output={tmp_path / 'out.json'}"]) == 2
    assert "holds no rows of a benchmark" in capsys.readouterr().err
    assert file.read_text("utf-8") == '[{"age": 87}]'
