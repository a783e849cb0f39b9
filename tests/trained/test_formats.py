"""Whatever `train` reads, `predict` and `extra_test` read in the same way."""

import io
import json

import numpy as np
import pandas as pd
import pytest
from PIL import Image

import ddjax
from ddjax.cli import predict
from ddjax.errors import InputError

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("reused_programs")]
RNG = np.random.default_rng(0)
Y = np.arange(96) % 3
X = (RNG.integers(0, 200, (96, 4, 4)) + 25 * Y[:, None, None]).astype(np.uint8)
FLAT = X.reshape(96, -1)
FRAME = pd.DataFrame(FLAT).rename(columns="p{}".format).assign(y=Y)
ROWS = {"train": slice(72), "test": slice(72, 96)}
SMALL = {"algorithm": "fedavg", "devices": 2, "models": "linear", "rounds": 5, "partition": "iid", "verbose": False}


def png(pixels):
    Image.fromarray(pixels).save(file := io.BytesIO(), "png")
    return file.getvalue()


def write(name, folder, split, rows):
    """Write a split in a format, and return its path."""
    x, y, file = X[rows], Y[rows], folder / f"{split}.{name.partition(' ')[0]}"
    if name in ("csv", "parquet", "feather", "json"):
        getattr(FRAME[rows].reset_index(drop=True), f"to_{name}")(file, **({"index": False} if name == "csv" else {}))
    elif name == "jsonl of lists":
        pd.DataFrame({"x": x.tolist(), "y": y}).to_json(file, orient="records", lines=True)
    elif name == "jsonl of texts":
        texts = [" ".join(f"w{value // 64}" for value in row) for row in FLAT[rows]]
        pd.DataFrame({"text": texts, "y": y}).to_json(file, orient="records", lines=True)
    elif name == "parquet of images":
        pd.DataFrame({"image": [{"bytes": png(image)} for image in x], "y": y}).to_parquet(file)
    elif name == "json of LEAF":
        file.write_text(json.dumps({"users": ["a"], "user_data": {"a": {"x": x.tolist(), "y": y.tolist()}}}), "utf-8")
    elif name == "npz":
        np.savez(file, x=x, y=y)
    elif name == "libsvm":
        file = folder / ("a.libsvm" if split == "train" else "a.libsvm.t")
        lines = (
            f"{label} " + " ".join(f"{n}:{v}" for n, v in enumerate(row, 1))
            for row, label in zip(FLAT[rows], y, strict=True)
        )
        file.write_text("\n".join(lines), "utf-8")
    elif name == "idx":
        for role, array in (("images", x), ("labels", y.astype(np.uint8))):
            head = bytes([0, 0, 8, array.ndim]) + np.array(array.shape, ">u4").tobytes()
            (folder / f"{split}-{role}-idx-ubyte").write_bytes(head + array.tobytes())
        return folder
    else:
        for row, (image, label) in enumerate(zip(x, y, strict=True)):
            (file := folder / split / str(label)).mkdir(parents=True, exist_ok=True)
            (file / f"{row}.png").write_bytes(png(image))
        return folder / split
    return file


TABLES = ["csv", "parquet", "feather", "json"]
ARRAYS = ["jsonl of lists", "jsonl of texts", "parquet of images", "json of LEAF", "npz", "libsvm", "idx", "images"]


@pytest.mark.second_tier("integration")
@pytest.mark.parametrize("name", TABLES + ARRAYS)
def test_predictions_for_the_test_file_have_the_score_of_the_run(tmp_path, name):
    train, test = (write(name, tmp_path, split, rows) for split, rows in ROWS.items())
    options = {"target_column": "y"} if name in TABLES else {"input_key": "text"} if "texts" in name else {}
    run = ddjax.train(dataset=train if name == "libsvm" else tmp_path, extra_test=test, **options, **SMALL)
    predictions = run.predict(test)
    y = predictions["example"].str[0].astype(int) if name == "images" else Y[ROWS["test"]]
    accuracy = (predictions["class"] == y).mean()
    assert len(predictions) == 24
    assert (run.summary["accuracy_mean"], run.summary["accuracy_extra_mean"]) == pytest.approx((accuracy, accuracy))


@pytest.mark.second_tier("integration")
def test_one_dataset_in_four_forms_gives_one_run(tmp_path):
    FRAME.to_csv(tmp_path / "a.csv", index=False)
    FRAME.to_parquet(tmp_path / "a.parquet")
    runs = [
        ddjax.train(dataset=data, target_column="y", **SMALL)
        for data in (tmp_path / "a.csv", tmp_path / "a.parquet", FRAME)
    ]
    expected = ddjax.train(dataset=(FLAT, Y), **SMALL).models.weights(0)
    for run in runs:
        np.testing.assert_equal(run.models.weights(0), expected)


@pytest.mark.second_tier("integration")
def test_a_dataset_of_hugging_face_with_images():
    datasets = pytest.importorskip("datasets")
    whole = datasets.Dataset.from_dict({"image": [*map(Image.fromarray, X)], "label": [("c", "a", "b")[y] for y in Y]})
    splits = whole.class_encode_column("label").train_test_split(24, shuffle=False)
    run = ddjax.train(dataset=splits, extra_test=splits["test"], **SMALL)
    accuracy = (run.predict(splits["test"])["class"] == whole["label"][72:]).mean()
    assert (run.summary["accuracy_mean"], run.summary["accuracy_extra_mean"]) == pytest.approx((accuracy, accuracy))
    with pytest.warns(UserWarning, match="splits that are not read: 'train'"):
        np.testing.assert_array_equal(run.examples(splits), run.examples(X[72:]))
    with pytest.raises(InputError, match=r"\[examples, 4, 4\], but got \[4, 4\] \(uint8\); pass a single example"):
        run.predict(X[0])


@pytest.mark.second_tier("integration")
def test_each_row_gets_a_prediction_with_its_identifier_and_no_formula(tmp_path, capsys):
    frame = FRAME[["p0", "p1"]].assign(y=np.array(["=SUM(A1)", "@ill", "-1x"])[Y], site=["@north", "1"] * 48)
    settings = SMALL | {"partition": "natural:site", "algorithm": "local", "metrics": "confusion"}
    run = ddjax.train(dataset=frame, target_column="y", output_dir=tmp_path / "run", **settings)
    (new := tmp_path / "new").mkdir()
    (new / "dev_7.csv").write_text("id,p1,p0\n007,1,2\n,,\n", "utf-8")
    (new / "phone_8.csv").write_text("id,p0,p1\n=1+1,2,1\n", "utf-8")
    assert predict.main(["predict", str(tmp_path / "run"), str(new), "--device=@north"]) == 0
    table = pd.read_csv(io.StringIO(capsys.readouterr().out), dtype=str, keep_default_na=False)
    assert table[["file", "id"]].to_numpy().tolist() == [
        ["dev_7.csv", "007"],
        ["dev_7.csv", ""],
        ["phone_8.csv", "“=1+1”"],
    ]
    assert table["probability_@ill"][0] == table["probability_@ill"][2] != table["probability_@ill"][1]
    for written in (table, *(pd.read_csv(tmp_path / "run" / f"{name}.csv") for name in ("confusion", "devices"))):
        assert not [cell for cell in written.to_numpy().ravel() if str(cell).startswith(("=", "@", "-1x"))]
    assert [*run.models] == ["1", "@north"]
    assert ("@north" in run.models, "south" in run.models, None in run.models) == (True, False, False)
    assert (run.models.get("south"), dict(run.models)) == (None, run.models)
    assert run.predict(frame.drop(columns="site")[:1], 1)["device"].tolist() == ["@north"]  # not the owner '1'


def test_a_reference_table_is_encoded_as_the_training_table(tmp_path):
    frame = FRAME[["p0", "y"]].assign(ward=np.repeat(["east", "north", "west"], 32))
    frame.to_csv(tmp_path / "a.csv", index=False)
    (tmp_path / "public.csv").write_text("ward,p0\n" + "west,\n" * 8, "utf-8")
    settings = ddjax.experiments.Settings(
        dataset=f"{tmp_path}/a.csv", reference_dataset=f"{tmp_path}/public.csv", target_column="y", devices=2,
        models="linear", standardize="none", reference_batch_size=8,
    )  # fmt: skip
    problem = ddjax.experiments.build(settings).problem
    np.testing.assert_array_equal(problem.reference, [[np.median(problem.x[:, 0]), 0, 0, 1]] * 8)


@pytest.mark.second_tier("integration")
def test_long_new_texts_are_noted():
    run = ddjax.train(dataset=(np.array(["good film", "bad film"] * 20), [0, 1] * 20), **SMALL)
    with pytest.warns(UserWarning, match="1 of 2 texts are cut, because the models read 2 tokens"):
        run.predict(["good film", "a very good film"])
