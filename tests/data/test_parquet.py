"""Parquet, Arrow and JSON files hold the same data as a .npz or a .csv."""

import io
import json
import wave
from importlib.util import find_spec

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import scipy.io
from PIL import Image

import ddjax
from ddjax.backend import host
from ddjax.data import load_dataset
from ddjax.data.digests import digest_dataset
from ddjax.data.new_examples import read_new_examples
from ddjax.data.registry import ReadOptions
from ddjax.errors import InputError

RNG = np.random.default_rng(0)
CLASSES = ["wing", "cat", "10"]  # not in alphabetical order, and partly a number
X = np.random.default_rng(0).integers(0, 256, (60, 6, 6), np.uint8)
Y, WRITER = np.arange(60) % 3, np.array([f"w{i // 9}" for i in range(60)])
SPLITS = {"train": slice(45), "test": slice(45, 60)}


def png(pixels):
    file = io.BytesIO()
    Image.fromarray(pixels).save(file, "png")
    return file.getvalue()


def wav(sound, rate=4000):
    file = io.BytesIO()
    with wave.open(file, "wb") as content:
        content.setparams((1, 2, rate, len(sound), "NONE", ""))
        content.writeframes(sound.astype("<i2").tobytes())
    return file.getvalue()


def marked(columns, **features):
    """A table with the marks that the package `datasets` writes."""
    about = json.dumps({"info": {"features": features}})
    return pa.table(columns).replace_schema_metadata({"huggingface": about})


def pictures(part):
    files = [{"bytes": png(pixels), "path": None} for pixels in X[part]]
    labels = {"names": CLASSES, "_type": "ClassLabel"}
    return marked({"image": files, "writer_id": WRITER[part], "label": Y[part]}, label=labels, image={"_type": "Image"})


@pytest.fixture(scope="module")
def archive(tmp_path_factory):
    """The data as a .npz, with which others are compared."""
    file = tmp_path_factory.mktemp("archive") / "data.npz"
    np.savez(file, x_train=X[:45], y_train=Y[:45], x_test=X[45:], y_test=Y[45:], owner=WRITER[:45])
    return load_dataset(file)


def save_parquet(folder):
    (folder / "data").mkdir()
    pq.write_table(pictures(slice(20)), folder / "data" / "train-00000-of-00002.parquet")
    pq.write_table(pictures(slice(20, 45)), folder / "data" / "train-00001-of-00002.parquet")
    pq.write_table(pictures(slice(45, 60)), folder / "data" / "test-00000-of-00001.parquet")


def save_by_datasets(folder):
    datasets = pytest.importorskip("datasets")
    features = datasets.Features(
        image=datasets.Image(), writer_id=datasets.Value("string"), label=datasets.ClassLabel(names=CLASSES)
    )
    splits = {
        name: datasets.Dataset.from_dict(
            {"image": [Image.fromarray(x) for x in X[part]], "writer_id": WRITER[part], "label": Y[part]}, features
        )
        for name, part in SPLITS.items()
    }
    datasets.DatasetDict(splits).save_to_disk(folder)


def save_leaf(folder):
    for name, part in SPLITS.items():
        (folder / name).mkdir()
        users = {
            writer: {"x": X[part][WRITER[part] == writer].tolist(), "y": Y[part][WRITER[part] == writer].tolist()}
            for writer in np.unique(WRITER[part]).tolist()
        }
        content = {"users": [*users], "num_samples": [len(user["y"]) for user in users.values()], "user_data": users}
        (folder / name / f"all_data_0_keep_0_{name}_9.json").write_text(json.dumps(content), "utf-8")


@pytest.mark.parametrize("save", [save_parquet, save_by_datasets, save_leaf])
def test_the_same_data_in_every_form(tmp_path, archive, save):
    save(tmp_path)
    dataset = load_dataset(tmp_path, owner_key="" if save is save_leaf else "writer_id")
    assert digest_dataset(dataset) == digest_dataset(archive)
    assert dataset.owners == archive.owners
    assert dataset.classes == (archive.classes if save is save_leaf else tuple(CLASSES))
    reference = load_dataset(tmp_path, unlabeled=True)
    np.testing.assert_array_equal(reference.x_train, X[:45])


TABLE = pd.DataFrame(
    {
        "age": pd.array(RNG.integers(20, 90, 60), "Int64"),
        "weight": RNG.uniform(50, 99, 60).round(3),  # 61.234 is not 61234, although another column has decimal commas
        "dose": [f"{value:.1f}".replace(".", ",") for value in RNG.uniform(0, 3, 60)],
        "admitted": pd.date_range("2024-01-28 10:00", periods=60, freq="h"),
        "ward": pd.Categorical(RNG.choice(["north", "Süd"], 60)),
        "smokes": RNG.random(60) < 0.5,
        "ill": RNG.choice(["yes", "no"], 60),
    }
)
TABLE.loc[::7, ["age", "ward", "dose"]] = None
SAVE = {
    "a.parquet": lambda file: TABLE.to_parquet(file),
    "a.feather": lambda file: TABLE.to_feather(file),
    "a.jsonl": lambda file: TABLE.to_json(file, orient="records", lines=True, date_format="iso"),
    "a.json": lambda file: TABLE.to_json(file, orient="records", date_format="iso"),
    "columns.json": lambda file: TABLE.to_json(file, date_format="iso"),
    "lists.json": lambda file: file.write_text(
        json.dumps({name: json.loads(TABLE[name].to_json(orient="values", date_format="iso")) for name in TABLE}),
        "utf-8",
    ),
    "a.jsonl.gz": lambda file: TABLE.to_json(file, orient="records", lines=True, date_format="iso"),
    "large.parquet": lambda file: pq.write_table(  # as polars writes texts
        pa.Table.from_pandas(TABLE).cast(
            pa.schema(
                [
                    ("age", pa.uint8()),
                    ("weight", pa.decimal128(6, 3)),
                    ("dose", pa.large_string()),
                    ("admitted", pa.timestamp("ns", "Europe/Zurich")),
                    ("ward", pa.large_string()),
                    ("smokes", pa.bool_()),
                    ("ill", pa.large_string()),
                ]
            )
        ),
        file,
    ),
}


@pytest.mark.parametrize("name", SAVE)
def test_a_table_equals_that_of_a_csv(tmp_path, name):
    TABLE.to_csv(tmp_path / "a.csv", index=False, sep=";")
    SAVE[name](tmp_path / name)
    expected, dataset = (load_dataset(tmp_path / file, target_column="ill") for file in ("a.csv", name))
    assert digest_dataset(dataset) == digest_dataset(expected)


def test_sounds_of_unequal_length(tmp_path):
    pytest.importorskip("soundfile")
    sounds = [
        (9000 * np.sin(np.arange(size) / (2 + n % 3))).astype(np.int16) for n, size in enumerate([700] * 49 + [900])
    ]
    files = [{"bytes": wav(sound), "path": "a.wav"} for sound in sounds]
    pq.write_table(pa.table({"audio": files, "word": np.arange(50) % 3}), tmp_path / "a.parquet")
    pq.write_table(pa.table({"audio": sounds, "word": np.arange(50) % 3}), tmp_path / "lists.parquet")
    expected = load_dataset((np.stack([sound[:700] for sound in sounds]), np.arange(50) % 3), sample_rate=4000)
    for dataset in (load_dataset(tmp_path / "a.parquet"), load_dataset(tmp_path / "lists.parquet", sample_rate=4000)):
        assert digest_dataset(dataset) == digest_dataset(expected)
        assert any("1 of 50 clips are longer than 0.17 s and are cut" in note for note in dataset.notes)


def test_texts_of_a_split_with_labels(tmp_path):
    """A test split without labels is no test set."""
    texts = [f"word{n % 5} and  more" for n in range(40)]
    labels = {"names": ["good", "bad"], "_type": "ClassLabel"}
    for split, label in (("train", np.arange(40) % 2), ("validation", np.arange(40) % 2), ("test", np.full(40, -1))):
        pq.write_table(
            marked({"text": texts, "label": label, "id": texts}, label=labels), tmp_path / f"{split}.parquet"
        )
    dataset = load_dataset(tmp_path, input_key="text")
    expected = load_dataset((texts, np.arange(40) % 2, texts, np.arange(40) % 2))
    assert digest_dataset(dataset) == digest_dataset(expected)
    assert dataset.classes == ("good", "bad")
    assert "the split 'test' has no labels in the column 'label'" in dataset.notes
    pq.write_table(marked({"words": [text.split() for text in texts], "y": np.arange(40) % 2}), tmp_path / "w.parquet")
    words = load_dataset(tmp_path / "w.parquet", input_key="words", target_column="y")
    assert digest_dataset(words) == digest_dataset(load_dataset((texts, np.arange(40) % 2)))
    pq.write_table(marked({"review": texts, "label": np.arange(40) % 2}, label=labels), tmp_path / "alone.parquet")
    assert digest_dataset(load_dataset(tmp_path / "alone.parquet")) == digest_dataset(words)


def test_a_file_for_each_device(tmp_path):
    (tmp_path / "csv").mkdir()
    (tmp_path / "parquet").mkdir()
    for ward, rows in TABLE.dropna().groupby("ward", observed=True):
        rows.to_csv(tmp_path / "csv" / f"{ward}.csv", index=False)
        rows.to_parquet(tmp_path / "parquet" / f"{ward}.parquet", index=False)
    devices = [load_dataset(tmp_path / kind, target_column="ill") for kind in ("csv", "parquet")]
    named = load_dataset(tmp_path / "csv", target_column="ill", owner_key="ward")
    assert len({dataset.notes[0] for dataset in devices}) == 1
    for dataset in devices:
        assert dataset.owners == named.owners == ("Süd", "north")
        np.testing.assert_array_equal(dataset.owner, named.owner)
        np.testing.assert_array_equal(dataset.x_train, devices[0].x_train)


def test_new_examples(tmp_path, archive):
    save_parquet(tmp_path)
    dataset = load_dataset(tmp_path)
    problem, metadata = ddjax.data.prepare_problem(dataset, np.eye(2), partition="iid", reference_size=8)
    metadata = json.loads(json.dumps(metadata))
    new = read_new_examples(tmp_path, metadata, ReadOptions()).x
    assert {row.tobytes() for row in new} == {row.tobytes() for row in np.asarray(problem.x_test)}


def test_a_file_that_is_larger_than_memory_is_refused_before_it_is_read(tmp_path, monkeypatch):
    pq.write_table(pa.table({"a": np.zeros(10**5), "y": np.arange(10**5) % 2}), tmp_path / "a.parquet")
    pq.write_table(pictures(slice(45)), tmp_path / "b.parquet")
    pq.write_table(pa.table({"x": [[0] * 99] * 99, "y": [0, 1, 2] * 33}), tmp_path / "c.parquet")
    monkeypatch.setattr(host, "available_host_memory", lambda: 1000)
    for name in ("a.parquet", "b.parquet", "c.parquet"):
        with pytest.raises(InputError, match=r"needs at least .* GB of memory, but only 1e-06 GB are free"):
            load_dataset(tmp_path / name, target_column="label" if name[0] == "b" else "y")


LISTS = {"x": [[1, 2]] * 8 + [[1, 2, 3]], "y": [0, 1, 0] * 3}


@pytest.mark.parametrize(
    ("columns", "options", "message"),
    [
        (LISTS, {}, "column 'x' holds lists of different lengths, first 2, then 3 in row 8"),
        (LISTS | {"x": [[1, 2]] * 8 + [[1, None]]}, {}, "column 'x' has no value in row 8"),
        (LISTS | {"x": [[1, 2]] * 8 + [None]}, {}, "column 'x' has no value in row 8"),
        (LISTS | {"z": LISTS["x"]}, {}, "x, z can be the input; name one of them with --input_key"),
        (LISTS | {"z": LISTS["y"]}, {}, "--target_column must name the column to predict: y, z"),
        (LISTS, {"target_column": "label"}, "unknown column 'label'"),
        ({"x": [{"a": 1}] * 9, "z": [1] * 9, "y": LISTS["y"]}, {"target_column": "y"}, "use --ignore_columns=x"),
        pytest.param(
            *({"x": [{"bytes": b"\x89P"}] * 9, "y": LISTS["y"]}, {}, "row 0 of 'x'"),
            marks=pytest.mark.skipif(find_spec("soundfile") is None, reason="without soundfile, only images are read"),
        ),
        ({"x": [{"bytes": None, "path": "no.png"}] * 9, "y": LISTS["y"]}, {}, "no.png"),
        (
            {"a": [1.5, None] * 9, "y": [None, 1] * 9},
            {"target_column": "y"},
            "'y' is missing in 9 rows, beginning with row 0",
        ),
        ({"a": [1] * 9, " a": [1] * 9}, {"target_column": "a"}, "two columns are named 'a'"),
    ],
)
def test_unsuitable_columns_are_named(tmp_path, columns, options, message):
    pq.write_table(pa.table(columns), tmp_path / "a.parquet")
    with pytest.raises(InputError) as error:
        load_dataset(tmp_path / "a.parquet", **options)
    assert message in str(error.value)
    assert "\n" not in str(error.value)


def test_files_that_cannot_be_read_are_named(tmp_path):
    (tmp_path / "a.parquet").write_bytes(b"PAR1 cut off")
    (tmp_path / "a.arrow").write_bytes(b"no arrow")
    (tmp_path / "a.jsonl").write_text('{"a": 1}\n{"a": 1,}\n', "utf-8")
    (tmp_path / "b.jsonl").write_text('{"a": 1}\n[1]\n', "utf-8")
    (tmp_path / "c.json").write_text('{\n"version": 3,\n"data": []\n}', "utf-8")
    (tmp_path / "d.json").write_text('{"users": ["ann", "bob"], "user_data": {"ann": {"x": [[1]], "y": [0]}}}', "utf-8")
    for name, message in (
        ("d.json", "lists 'bob' in users, but user_data lacks"),
        ("a.parquet", "not a readable Parquet"), ("a.arrow", "not a readable"), ("none.parquet", "no file"),
        ("c.json", "an object that is no table"),
        ("a.jsonl", "line 2 is not readable JSON"), ("b.jsonl", "line 2 is no object"),
    ):  # fmt: skip
        with pytest.raises(InputError, match=message):
            load_dataset(tmp_path / name, target_column="a" * (name != "d.json"))
    (tmp_path / "run").mkdir()
    for name in ("config.json", "state.json"):
        (tmp_path / "run" / name).write_text('{\n "seed": 3\n}', "utf-8")
    with pytest.raises(InputError, match="folder of unknown kind"):
        load_dataset(tmp_path / "run")
    (tmp_path / "run" / "dataset_info.json").write_text("{}", "utf-8")
    with pytest.raises(InputError, match=r"state\.json does not name the files of the dataset"):
        load_dataset(tmp_path / "run")
    (tmp_path / "more").mkdir()
    for folder in ("one", "two"):
        (tmp_path / "more" / folder).mkdir()
        TABLE.to_parquet(tmp_path / "more" / folder / "train.parquet")
    with pytest.raises(InputError, match=r"in several folders: .*one, .*two; name one of them"):
        load_dataset(tmp_path / "more", target_column="ill")


def test_a_file_of_another_kind_can_be_converted(tmp_path):
    scipy.io.savemat(tmp_path / "a.mat", {"x": X})
    with pytest.raises(InputError, match=r"open it with scipy\.io\.loadmat, and save its arrays with numpy\.savez"):
        load_dataset(tmp_path / "a.mat")


def test_a_folder_with_a_table_per_device_loses_no_rows(tmp_path):
    """A file for testing is no device; tables that differ in format or columns are refused."""
    rows = [f"{number},{'ab'[number % 2]}" for number in range(40)]

    def write(name, header="age,group", count=40):
        (tmp_path / name).write_text("\n".join([header, *rows[:count]]), "utf-8")

    for name in ("phone_1.csv", "phone_2.csv", "test.csv"):
        write(name)
    dataset = ddjax.load_dataset(str(tmp_path), target_column="group")
    assert (len(dataset.x_train), len(dataset.x_test), dataset.owners) == (80, 40, ("phone_1", "phone_2"))
    write("phone_2.csv", "age,group,town", 0)
    with pytest.raises(InputError, match=r"phone_1\.csv lacks the column .town. of .*phone_2\.csv"):
        ddjax.load_dataset(str(tmp_path), target_column="group")
    write("phone_2.csv", count=0)
    assert ddjax.load_dataset(str(tmp_path), target_column="group").notes[0].endswith("phone_2.csv has no rows")
    (tmp_path / "phone_2.csv").rename(tmp_path / "phone_2.jsonl")
    with pytest.raises(InputError, match="tables of several formats"):
        ddjax.load_dataset(str(tmp_path), target_column="group")
    (tmp_path / "phone_2.jsonl").unlink()
    write("train_line.csv")
    with pytest.raises(InputError, match=r"train_line\.csv for training, but also phone_1\.csv"):
        ddjax.load_dataset(str(tmp_path), target_column="group")
