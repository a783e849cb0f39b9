"""Every run in the released archives opens, and either continues as its undisturbed twin did, or is refused."""

import json
import runpy
import tarfile
from pathlib import Path

import numpy as np
import optax
import pandas as pd
import pytest
from testlib.commands import files
from testlib.released_files import ARCHIVES, copied, unpacked
from testlib.samples import sample

import ddjax
from ddjax.data.dataset import draw_test_split
from ddjax.mixing.compression import top_k
from ddjax.storage import run_folder
from ddjax.version import FORMAT, REVISION

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("reused_programs", "sketched")]

# Run → words of the correction that its refusal names.
REFUSED = {
    "1987c40/flax": "their train flag was ignored",
    "1987c40/flax_sign": "their train flag was ignored",
    "1987c40/torch": "fedbn kept every layer of vectors",
    "0fe83f4/clients": "an owner could lose all examples",
    "0fe83f4/indices": "was read as numbers around",
    "0fe83f4/krum": "too few messages",
    "9ea86058/fedbuff": "under the square root",
    "ff833ea3/adaptive": "did not adapt its weights",
    "294d11f4/augmented": "left the reference images as they were",
    "ba6f7c06/texts": "cut after 64 tokens",
    "ba6f7c06/clients": "taken for the classes",
    "ba6f7c06/tfds_images": "the target was read as 3 classes",
    "ba6f7c06/tfds_table": "was read as numbers around",
    "1189b81d/photos": "gave other examples",
    "e59ce6fb/owners": "gave other examples",
    "535a9e15/median": "could explode",
    "66b13f7c/bits": "error of an unbiased compressor",
    "66b13f7c/server_bits": "error of an unbiased compressor",
    "66b13f7c/server_tracking": "error of an unbiased compressor",
    "1de73b06/temperature": "at the temperature of distillation",
    "1de73b06/votes": "bytes instead of",
    "e8ba0ebf/powersgd": "powersgd sent factors",
    "e8ba0ebf/attention": "bytes instead of",
    "e8ba0ebf/attention_powersgd": "powersgd sent factors",
    "e8ba0ebf/rounded": "evenly spaced levels",
    "e8ba0ebf/views": "paid for all columns",
    "de43cb1/protected": "despite differential privacy",
    "1420d709/repeated": "is now read as no input",
    "1420d709/epsilon": "despite differential privacy",
    "1420d709/protocol": "had other prices",
    "1420d709/booleans": "bytes instead of",
    "535a9e15/asynchronous": "took no simulated time",
    "de43cb1/exchange": "took no simulated time",
    "e8ba0ebf/lg_fedavg": "started from different weights",
    "e8ba0ebf/fedproto": "an index of four bytes",
    "e8ba0ebf/fedtgp": "an index of four bytes",
}
# Runs that reports mark, because only the code of their rules shows that no correction concerns them.
DOUBTFUL = "66b13f7c/two_arrays", "66b13f7c/two_arrays_server", "1de73b06/gathers"
TWINS = {"killed": "dsgd", "interrupted": "dsgd"}
# In round 22, a value lies on a threshold of the quantizer, so its last bit decides between two trajectories.
# The twin follows one. These are the last two disagreements that the released code gives on the other.
OTHER_TRAJECTORY = {"66b13f7c/two_arrays": [0.00299626, 0.00207574]}
# Private runs that continue with other noise than the released code gives, and the rounds that they had finished.
OTHER_NOISE = {"6477ff6e/epsilon": 20}


def list_runs():
    for archive in sorted(ARCHIVES.glob("*.tar.xz")):
        with tarfile.open(archive) as content:
            paths = [Path(name).parts for name in content.getnames()]
        commit = archive.name.partition(".")[0]
        yield from (f"{commit}/{parts[1]}" for parts in paths if parts[:1] + parts[2:] == ("train", "config.json"))


RUNS = [*list_runs()]


@pytest.fixture(autouse=True)
def in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def read_config(folder):
    return json.loads((folder / "config.json").read_text("utf-8"))


def list_code(commit, name, folder):
    """Return the keywords with the files and the objects that a run was given."""
    include = read_config(folder)["flags"].get("include")
    if include == ["torch_net.py"]:
        pytest.importorskip("torch")
    if name.endswith("_object"):
        return runpy.run_path("objects.py", run_name="objects")["RUNS"][name]
    if name == "objects":
        return {"optimizer": optax.adam(0.01), "mixing": ddjax.choco(top_k(0.5), 0.5)}
    if name == "sgd":
        return {"optimizer": optax.sgd(0.5)}
    return {"include": include} if include else {}


def confirm_objects(call, monkeypatch, count):
    """Confirm the objects whose stored hashes cannot be compared with today's."""
    for _ in range(count):
        with pytest.raises(ddjax.InputError, match=r"may have changed.*DDJAX_UNCHANGED=") as refusal:
            call()
        monkeypatch.setenv("DDJAX_UNCHANGED", str(refusal.value).rpartition("=")[2])


def test_each_refused_run_exists():
    assert REFUSED.keys() < {*RUNS}


@pytest.mark.parametrize("run", RUNS)
def test_a_run_opens_without_a_change_and_has_its_models(tmp_path, run):
    commit, name = run.split("/")
    folder = copied(commit, f"train/{name}", tmp_path)
    before = files(folder)
    loaded = ddjax.load_run(folder, list_code(commit, name, folder).get("include", ()))
    flags = read_config(folder)["flags"]
    assert loaded.metrics.equals(pd.read_csv(folder / "metrics.csv"))
    if read_config(folder).get("revision") == REVISION and not (folder / "summary.json").exists():
        with pytest.raises(ddjax.InputError, match=r"not complete; continue with .* --resume"):
            len(loaded.models)
    else:
        assert len(loaded.models) == flags["devices"] - bool(flags.get("liars") and flags["algorithm"] != "fedavg")
    stored = unpacked(commit) / f"predictions/{name}.csv"
    if stored.exists() and (folder / "models").exists():
        then = pd.read_csv(stored)
        now = loaded.predict(flags["dataset"])
        now = now if len(now) == len(then) else now.iloc[::10].reset_index(drop=True)
        pd.testing.assert_frame_equal(now[then.columns], then, check_dtype=False, atol=1e-5)
    if (folder / "summary.json").exists():
        caption = ddjax.report(folder).table().attrs["caption"]
        assert ("has since corrected" in caption) == (run in REFUSED or run in DOUBTFUL)
    assert files(folder) == before


@pytest.mark.parametrize(
    "run",
    [
        "442a648/gossip",
        "442a648/tracking_mixed",
        "0d0a73a/dsgd",
        "de43cb1/exchange",
        "de43cb1/faults",
        "1420d709/renamed",
    ],
)
def test_the_models_of_a_checkpoint_have_the_recorded_score(tmp_path, run):
    commit, name = run.split("/")
    loaded = ddjax.load_run(copied(commit, f"train/{name}", tmp_path))
    table = pd.read_csv("iris.csv")
    tests = table.iloc[draw_test_split(len(table), 0, "iris.csv")[1]]
    correct = (loaded.predict(tests)["class"] == tests["species"]).mean()
    assert correct == pytest.approx(loaded.metrics.query("round == 20")["ensemble_accuracy"].item())


@pytest.mark.parametrize("run", sample(RUNS, quick=0, slow=20, part="released"))
def test_a_run_continues_like_its_twin_or_is_refused(tmp_path, monkeypatch, run):
    """The released version ran the twin. Numbers agree up to rounding, because tests compile other programs."""
    commit, name = run.split("/")
    folder = copied(commit, f"train/{name}", tmp_path)
    before = files(folder)
    stored = read_config(folder)

    def resume():
        return ddjax.train(**code, output_dir=folder, resume=True, rounds=40, verbose=False)

    code = list_code(commit, name, folder)
    if run in REFUSED:
        with pytest.raises(ddjax.InputError, match=rf"corrected \(.*{REFUSED[run]}.*finish it with ddjax 0\.\d+\.0"):
            resume()
        assert files(folder) == before
        return
    if name == "gathers":
        with pytest.raises(ddjax.InputError, match=r"parameter reference_bits, but this run needs ddjax's setting"):
            resume()
        return
    confirm_objects(
        resume, monkeypatch, 2 if name == "objects" else int(name in ("mixer_object", "server_object", "tree_object"))
    )
    resumed = resume().metrics
    twin = pd.read_csv(unpacked(commit) / f"undisturbed/{TWINS.get(name, name)}.csv")
    assert resumed[["round", "bytes_sent_total"]].equals(twin[["round", "bytes_sent_total"]])
    if run in OTHER_TRAJECTORY and np.isclose(resumed["disagreement"].iloc[-2], OTHER_TRAJECTORY[run][0], rtol=1e-3):
        twin.loc[twin.index[-2:], "disagreement"] = OTHER_TRAJECTORY[run]
    if run in OTHER_NOISE:
        assert resumed["loss"].iloc[1:].is_monotonic_decreasing
        resumed, twin = (table[table["round"] <= OTHER_NOISE[run]] for table in (resumed, twin))
    for column in ("loss", "disagreement"):
        np.testing.assert_allclose(resumed[column], twin[column], rtol=1e-3, atol=1e-6, err_msg=column)
    assert (read_config(folder)["format"], read_config(folder)["revision"]) == (FORMAT, REVISION)
    originals = [json.loads(path.read_text("utf-8")) for path in folder.glob("config.format*.json")]
    assert originals == ([stored] if stored.get("format") != FORMAT else [])


@pytest.mark.parametrize("surviving_writes", [0, 1, 2])
def test_the_translation_survives_a_kill(tmp_path, monkeypatch, surviving_writes):
    def write(path, content):
        if len(written) == surviving_writes:
            raise SystemExit
        written.append(path)
        write_atomically(path, content)

    folder = copied("535a9e15", "train/distillation_choco", tmp_path)
    original = (folder / "config.json").read_bytes()
    written = []
    write_atomically = run_folder.write_atomically
    with monkeypatch.context() as patch:
        patch.setattr(run_folder, "write_atomically", write)
        with pytest.raises(SystemExit):
            ddjax.train(output_dir=folder, resume=True, rounds=40, verbose=False)
    for rounds in (30, 40):
        resumed = ddjax.train(output_dir=folder, resume=True, rounds=rounds, checkpoint_every=10, verbose=False)
    twin = pd.read_csv(unpacked("535a9e15") / "undisturbed/distillation_choco.csv")
    np.testing.assert_allclose(resumed.metrics["loss"], twin["loss"], rtol=1e-3)
    assert (folder / "config.format2.json").read_bytes() == original
    flags = read_config(folder)["flags"]
    assert (flags["uniform_start"], flags["choco_step_size"]) == (True, 0.4)


def test_a_run_of_a_later_format_is_refused(tmp_path):
    folder = copied("1420d709", "train/distillation", tmp_path)
    (folder / "config.json").write_text(json.dumps(read_config(folder) | {"format": FORMAT + 1}), "utf-8")
    with pytest.raises(ddjax.InputError, match="upgrade ddjax"):
        ddjax.load_run(folder)
