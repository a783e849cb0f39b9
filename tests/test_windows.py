"""What differs on Windows: locked files, letter case, code pages, quotes and drive letters.

These tests pass on any system, and the part `windows` runs them with a Windows build of Python.
"""

import contextlib
import gzip
import io
import json
import os
import subprocess
import sys
import tracemalloc
from pathlib import Path
from unittest import mock

import flax.linen as nn
import numpy as np
import pandas as pd
import pytest

import ddjax
from ddjax.backend import host
from ddjax.backend.commands import quote
from ddjax.backend.text_files import read_text
from ddjax.cli import predict
from ddjax.data.digests import digest_path
from ddjax.errors import explain_long_path
from ddjax.registry import partition_spec
from ddjax.reports.figures.network_figure import read_run
from ddjax.storage.files import find_newest, write_atomically
from ddjax.storage.migration.inputs import list_file_digests

pytestmark = pytest.mark.usefixtures("sketched")
TINY = {"algorithm": "local", "models": "linear", "devices": 2, "rounds": 3, "eval_every": 1, "host_devices": 1}
TINY["verbose"] = False


@contextlib.contextmanager
def lock(table):
    """Let others only read a file, as a spreadsheet does."""
    if os.name == "nt":
        import _winapi

        handle = _winapi.CreateFile(str(table), _winapi.GENERIC_READ, 1, 0, _winapi.OPEN_EXISTING, 0, 0)
        try:
            yield
        finally:
            _winapi.CloseHandle(handle)
        return
    open_file, replace = Path.open, Path.replace

    def refuse(*arguments):
        raise PermissionError(13, "Access denied", str(table))

    def open_unless_locked(path, mode="r", *arguments, **options):
        return (refuse if path == table and mode not in ("r", "rb") else open_file)(path, mode, *arguments, **options)

    with (
        mock.patch.object(Path, "open", open_unless_locked),
        mock.patch.object(Path, "replace", lambda path, target: (refuse if target == table else replace)(path, target)),
    ):
        yield


@pytest.mark.parametrize("closed_in", [2, None])
def test_a_run_goes_on_while_its_table_is_locked(tmp_path, closed_in):
    spreadsheet = contextlib.ExitStack()

    class User(ddjax.Callback):
        def on_evaluation(self, run):
            round = run.evaluation.round
            run.rows[-1][f"ρ{round}"] = round
            if round == 0:
                spreadsheet.enter_context(lock(tmp_path / "metrics.csv"))
            if round == closed_in:
                spreadsheet.close()

    with spreadsheet, pytest.warns(UserWarning, match="metrics.ddjax-spare.csv"):
        ddjax.train(**TINY, output_dir=tmp_path, callbacks=[User()])
    table = ddjax.load_run(tmp_path).metrics
    assert [table.loc[round, f"ρ{round}"] for round in table["round"]] == [0, 1, 2, 3]
    assert (tmp_path / "metrics.ddjax-spare.csv").exists() == (closed_in is None)


def test_a_locked_table_is_written_beside_it_until_it_is_free(tmp_path):
    table = tmp_path / "results.csv"
    write_atomically(table, "first")
    with lock(table), pytest.warns(UserWarning, match="open in another program"):
        write_atomically(table, "second")
    assert (table.read_bytes(), find_newest(table).read_bytes()) == (b"first", b"second")
    write_atomically(table, "third")
    assert [file.read_bytes() for file in tmp_path.iterdir()] == [b"third"]


def test_figures_show_the_newest_rows_of_locked_tables(tmp_path):
    ddjax.train(**TINY | {"algorithm": "dsgd"}, output_dir=tmp_path)
    stale = read_run(tmp_path, {})
    for name, column in [("devices.csv", "round"), ("links.csv", "bytes")]:
        table = pd.read_csv(tmp_path / name)
        table[column] *= 2
        with lock(tmp_path / name), pytest.warns(UserWarning, match="open in another program"):
            write_atomically(tmp_path / name, table.to_csv(index=False))
    newest = read_run(tmp_path, {})
    assert newest.rounds[-1] == 6
    np.testing.assert_array_equal(newest.links[1], 2 * stale.links[1])


@pytest.mark.second_tier("integration")
def test_models_whose_names_differ_in_case_are_both_kept_and_predict_labels_in_any_alphabet(tmp_path):
    class Linear(nn.Module):
        @nn.compact
        def __call__(self, x):
            return nn.Dense(2)(x)

    x = np.random.default_rng(0).normal(size=(60, 3))
    pd.DataFrame(x, columns=[*"abc"]).assign(y=np.where(x[:, 0] > 0, "α", "猫")).to_csv(tmp_path / "x.csv", index=False)
    ddjax.train(
        **TINY | {"models": ["linear", Linear]},
        dataset=tmp_path / "x.csv",
        target_column="y",
        output_dir=tmp_path / "run",
    )
    assert len({file.name.casefold() for file in tmp_path.glob("run/models/*.safetensors")}) == 2

    with contextlib.redirect_stdout(io.TextIOWrapper(io.BytesIO(), "cp1252")) as redirected:
        assert predict.main(["predict", str(tmp_path / "run"), str(tmp_path / "x.csv"), "--device=0"]) == 0
    assert "probability_α,probability_猫" in redirected.buffer.getvalue().decode()


def test_the_shell_gives_a_quoted_argument_back():
    texts = [r"runs\first", "my runs\\", "it's", "a&b", "x,y", "*.png", "(a)", "", 'say "hi"']
    command = [sys.executable, "-c", "import json, sys; print(json.dumps(sys.argv[1:]))", *texts]
    assert json.loads(subprocess.check_output(" ".join(map(quote, command)), shell=True, timeout=60)) == texts


def test_a_drive_letter_is_no_name():
    assert partition_spec(r"C:\models\bert:4") == (r"C:\models\bert", ":", "4")
    assert partition_spec("d:/bert") == ("d:/bert", "", "")
    assert partition_spec("m:4") == ("m", ":", "4")


def write_files(folder, *names):
    for name in names:
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_bytes(name.encode())


def test_a_folder_has_the_digest_that_it_has_always_had_on_linux(tmp_path):
    write_files(tmp_path, "cat/1.txt", "dog/2.txt")
    assert digest_path(tmp_path) == "e761b7d52eb2999f"
    if os.name == "nt":  # where earlier versions had another one
        config = {"flags": {}, "format": 3, "origin": {"format": 2, "defaults": 10}}
        config["data"] = {"files": {str(tmp_path): "b870bd4713c66710"}}
        assert list_file_digests(config) == {str(tmp_path): "e761b7d52eb2999f"}
    write_files(tmp_path, "Zebra/3.txt", "cat-2/4.txt")
    assert digest_path(tmp_path) == "b760551352aceffe"


def test_an_error_names_the_limit_on_paths_only_on_windows():
    assert not explain_long_path("runs")
    assert ("260" in explain_long_path("runs", suffix_length=250)) == (os.name == "nt")


def test_reading_takes_memory_for_the_file_and_not_for_the_limit(tmp_path):
    (tmp_path / "table.csv.gz").write_bytes(gzip.compress(b"a,b\n" * 10**6))
    tracemalloc.start()
    text = read_text(str(tmp_path / "table.csv.gz"), ".csv")
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert peak < 4 * len(text) == 16 * 10**6


@pytest.mark.parametrize("largest", [2**25, 2**31 - 1], ids=["before 2.35", "since 2.35"])
def test_glibc_gets_the_largest_threshold_that_it_accepts(largest):
    options = {}

    def mallopt(option, value):
        if value <= largest:
            options[option] = value

    with mock.patch("ctypes.CDLL", return_value=mock.Mock(mallopt=mallopt)):
        host.keep_freed_memory()
    assert options[-3] == largest  # M_MMAP_THRESHOLD in malloc.h
