"""Columns keep their types, and the schemas of several files are united."""

import gzip
import json
import subprocess
import sys
import time
import tracemalloc
import uuid

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from PIL import Image

import ddjax
from ddjax.data import digest_dataset, load_dataset
from ddjax.errors import InputError

RNG = np.random.default_rng(0)
FRAME = pd.DataFrame({"age": RNG.integers(20, 90, 60), "dose": RNG.uniform(1, 9, 60).round(2), "y": ["a", "b"] * 30})


def kinds(frame, **options):
    return {column.name: column.kind for column in load_dataset(frame, target_column="y", **options).columns}


def test_a_dataframe_keeps_its_types():
    frame = FRAME.assign(
        postcode=pd.Categorical([8001, 3011, 1201] * 20),
        code=["007", "042", "042"] * 20,
        serial=RNG.integers(202401, 202412, 60),  # no months
        month=pd.period_range("2020-01", periods=60, freq="M"),
        mixed=[1, "two", None] * 20,
    )
    dataset = load_dataset(frame, target_column="y")
    columns = {column.name: column for column in dataset.columns}
    assert (columns["postcode"].categories, columns["code"].categories) == (("1201", "3011", "8001"), ("007", "042"))
    assert (columns["serial"].form, columns["month"].form, columns["mixed"].categories) == ("", "ISO8601", ("1", "two"))


def test_single_precision_gives_the_numbers_of_a_csv(tmp_path):
    frame = FRAME.astype({"dose": np.float32})
    frame.to_csv(tmp_path / "a.csv", index=False)
    assert len({digest_dataset(load_dataset(data, target_column="y")) for data in (frame, tmp_path / "a.csv")}) == 1


def test_columns_of_arrays_are_matched_by_name():
    x, y = FRAME[["age", "dose"]], FRAME["y"]
    np.testing.assert_allclose(load_dataset((x, y, x[["dose", "age"]], y)).x_test, x, rtol=1e-6)
    with pytest.raises(InputError, match="only some of the DataFrames have the columns 'dose'"):
        load_dataset((x, y, x[["age"]], y))


def test_class_names_are_united(tmp_path):
    animals = ["cat", "dog", "fox"]
    for name, classes in {"train_1": ["cat", "dog"], "train_2": ["fox", "dog"], "test": ["fox", "cat"]}.items():
        table = pa.table({"x": [[animals.index(animal)] for animal in classes] * 5, "label": [0, 1] * 5})
        marks = {"info": {"features": {"label": {"_type": "ClassLabel", "names": classes}}}}
        pq.write_table(table.replace_schema_metadata({"huggingface": json.dumps(marks)}), tmp_path / f"{name}.parquet")
    dataset = load_dataset(tmp_path)
    for x, y in (dataset[:2], dataset[2:4]):
        assert [dataset.classes[label] for label in y] == [animals[number] for number in x[:, 0]]


def test_json_is_matched_by_key_and_may_change_its_types(tmp_path):
    columns = json.loads(FRAME.to_json())
    (tmp_path / "a.json").write_text(json.dumps(columns | {"dose": dict(reversed(columns["dose"].items()))}), "utf-8")
    assert len({digest_dataset(load_dataset(data, target_column="y")) for data in (FRAME, tmp_path / "a.json")}) == 1
    rows = [{"smokes": bool(row % 3), "y": row % 2} for row in range(1000)] + [{"smokes": "half \ud83d", "y": 0}] * 9
    (tmp_path / "b.jsonl").write_text("\n".join(map(json.dumps, rows)), "utf-8")
    (column,) = load_dataset(tmp_path / "b.jsonl", target_column="y").columns
    assert column.categories == ("False", "True", "half \ufffd")


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ([[{"role": "user", "content": "hello"}]] * 60, "column 'z' holds list<.*; use --ignore_columns=z$"),
        ([uuid.UUID(int=row) for row in range(60)], "column 'z' has 48 different texts"),
        (
            [f"{'a long story ' * 99}{row}" for row in range(60)],
            "^.{,200}--input_key=z to learn from texts; --keep_columns=z .{,30}$",
        ),
        (["checked", "lost", "late"] + [None] * 57, "column 'z' has .* of the 48 training rows"),
    ],
)
def test_an_unsuitable_column_is_named_after_a_misspelt_target(values, message):
    frame = FRAME.assign(z=values)
    with pytest.raises(InputError, match=message):
        kinds(frame)
    with pytest.raises(InputError, match="unknown column 'Dosis'"):
        load_dataset([frame, frame.drop(columns="age")], target_column="Dosis")
    assert kinds(frame, ignore_columns="z")["z"] == "ignored"


def test_identifiers_and_unused_columns_are_noted():
    frame = FRAME.assign(row=RNG.permutation(60), patient_id=RNG.integers(0, 10**9, 60), pay=RNG.integers(0, 10**9, 60))
    assert [name for name, kind in kinds(frame).items() if kind == "ignored"] == ["row", "patient_id"]
    assert "ignored" not in kinds(frame, keep_columns="row+patient_id").values()
    notes = load_dataset(FRAME.assign(text="a b"), target_column="y", input_key="text").notes
    assert "the input is the column 'text', and the target is 'y'; not used: age, dose" in notes


def test_photos_are_turned_upright(tmp_path):
    pixels, exif = RNG.integers(0, 256, (4, 6), np.uint8), Image.Exif()
    exif[0x0112] = 6  # viewers turn the stored image clockwise
    for number in range(6):
        (folder := tmp_path / "ab"[number % 2]).mkdir(exist_ok=True)
        Image.fromarray(np.rot90(pixels)).save(folder / f"{number}.png", exif=exif)
    np.testing.assert_array_equal(load_dataset(tmp_path).x_train[0], pixels)


def test_limits_are_checked_before_reading(tmp_path):
    (tmp_path / "deep.jsonl.gz").write_bytes(gzip.compress(b'{"a":' + b"[" * 10**5 + b"]" * 10**5 + b"}"))
    with pytest.raises(InputError, match=r"deep\.jsonl\.gz nests lists or objects more than 64 levels deep"):
        load_dataset(tmp_path / "deep.jsonl.gz", target_column="a")
    FRAME.assign(text="[" * 99).to_json(tmp_path / "flat.json", orient="records")
    assert kinds(tmp_path / "flat.json")["text"] == "category"
    texts = pa.DictionaryArray.from_arrays(np.zeros(10**5, np.int8), ["word " * 18_000])
    pq.write_table(pa.table({"text": texts, "y": np.arange(10**5) % 2}), tmp_path / "a.parquet", store_schema=False)
    with pytest.raises(InputError, match=r"a\.parquet holds 9 GB of text, above the limit of 4\.3 GB"):
        load_dataset(tmp_path / "a.parquet", target_column="y", input_key="text")


@pytest.mark.second_tier("integration")
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells the size of the address space")
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux limits the address space")
def test_the_limit_of_the_address_space_counts():
    program = (
        "import resource; from ddjax.data.limits import check_memory;"
        "used = int(open('/proc/self/statm').read().split()[0]) * resource.getpagesize();"
        "resource.setrlimit(resource.RLIMIT_AS, (used + 2 * 10**8, resource.getrlimit(resource.RLIMIT_AS)[1]));"
        "check_memory('a', 10**7); check_memory('b', 3 * 10**8)"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False, timeout=120)
    assert "InputError: b needs at least 0.3 GB of memory" in done.stderr


@pytest.mark.second_tier("integration")
def test_a_dataframe_costs_little_more_than_its_arrays():
    x, y = RNG.normal(size=(100_000, 20)), RNG.integers(0, 2, 100_000)
    frame = pd.DataFrame(x).assign(y=y)

    def cpu_time(data, **options):
        start = time.process_time()
        ddjax.load_dataset(data, **options)
        return time.process_time() - start

    def peak_bytes(rows):
        tracemalloc.start()
        cpu_time(frame[:rows], target_column="y")
        peak = tracemalloc.get_traced_memory()[1]
        tracemalloc.stop()
        return peak

    assert min(cpu_time(frame, target_column="y") for _ in range(3)) < 5 * min(cpu_time((x, y)) for _ in range(3))
    assert peak_bytes(100_000) <= 10 * peak_bytes(10_000)


def test_an_ignored_column_of_json_may_change_its_type(tmp_path):
    rows = [{"x": n, "y": n % 2, "extra": {"a": 1} if n < 1000 else [n]} for n in range(1200)]
    pd.DataFrame(rows).to_json(tmp_path / "a.jsonl", orient="records", lines=True)
    assert ddjax.load_dataset(tmp_path / "a.jsonl", target_column="y", ignore_columns="extra").x_train.shape == (960, 1)


def test_an_identifier_whose_values_recur_is_an_input():
    assert kinds(FRAME.assign(uid=np.arange(60) // 3))["uid"] != "ignored"


@pytest.mark.parametrize(
    ("counts", "classes"), [({0: 40, 4: 3, 5: 9, 6: 30, 7: 40, 8: 20}, 0), ({0: 40, 2: 30, 3: 4}, 3)]
)
def test_many_zeros_before_a_gap_do_not_make_grades_classes(counts, classes):
    y = RNG.permutation(np.repeat([*counts], [*counts.values()])).astype(float)
    assert len(load_dataset(pd.DataFrame({"x": RNG.normal(size=len(y)), "y": y}), target_column="y").classes) == classes
