"""Tables as people, programs and spreadsheets save them."""

import io
import zipfile

import numpy as np
import pandas as pd
import pytest
from hypothesis import given
from hypothesis import strategies as st

import ddjax
from ddjax.data import load_dataset
from ddjax.data.dataset import draw_test_split
from ddjax.errors import InputError

RNG = np.random.default_rng(0)
FRAME = pd.DataFrame(
    {
        "size": RNG.normal(0, 9, 60).round(2),
        "people": RNG.integers(1, 2_000_000, 60),
        "day": pd.date_range("2024-01-28", periods=60).strftime("%Y-%m-%d"),
        "colour": RNG.choice(["rot", "grün", "blau"], 60),
        "label": RNG.choice(["yes", "no"], 60),
    }
)


def read(tmp_path, content, name="a.csv", **options):
    (tmp_path / name).write_bytes(content if isinstance(content, bytes) else content.encode())
    return load_dataset(str(tmp_path / name), **{"target_column": "label"} | options)


def assert_same(dataset, clean):
    for one, other in zip(dataset[:4], clean[:4], strict=True):
        np.testing.assert_array_equal(one, other)
    assert [column.name for column in dataset.columns] == [column.name for column in clean.columns]
    assert dataset.classes == clean.classes


CLEAN = FRAME.to_csv(index=False)
SEMICOLONS = FRAME.to_csv(index=False, sep=";", decimal=",")


def zipped(text):
    file = io.BytesIO()
    with zipfile.ZipFile(file, "w") as archive:
        archive.writestr("table.csv", text)
        archive.writestr("__MACOSX/._table.csv", "x")
    return file.getvalue()


def dated(form):
    return FRAME.assign(day=pd.to_datetime(FRAME["day"]).dt.strftime(form)).to_csv(index=False)


def grouped(sign, **how):
    return FRAME.assign(people=[f"{count:,}".replace(",", sign) for count in FRAME["people"]]).to_csv(
        index=False, **how
    )


WRITTEN = {
    "minus signs of spreadsheets": (CLEAN.replace(",-", ",−").replace("\n-", "\n−"), "a.csv"),
    "semicolons and decimal commas": (SEMICOLONS, "a.csv"),
    "the first line of Excel": ("sep=;\r\n" + SEMICOLONS.replace("\n", "\r\n"), "a.csv"),
    "tabs in UTF-16": (FRAME.to_csv(index=False, sep="\t").encode("utf-16"), "a.txt"),
    "UTF-16 without a mark": (CLEAN.encode("utf-16-le"), "a.csv"),
    "old Macs": (CLEAN.replace("\n", "\r"), "a.csv"),
    "a title": ("Survey 2024,,,,\n,,,,\n" + CLEAN, "a.csv"),
    "a title above groups of columns": ("Survey of 2024,,,,\n,Who,,,What\n" + dated("%Y-%m-%d %H:%M"), "a.csv"),
    "a title of one field": ("Survey 2024\n\n" + SEMICOLONS, "a.csv"),
    "a comma that ends only the header": (CLEAN.replace("label", "label,", 1), "a.csv"),
    "another ending": (CLEAN, "a.data"),
    "a zip archive": (zipped(CLEAN), "archive.zip"),
    "dates with points": (dated("%d.%m.%Y"), "a.csv"),
    "dates with slashes": (dated("%m/%d/%Y"), "a.csv"),
    "dates of Excel": (dated("%d-%b-%y"), "a.csv"),
    "dates in Chinese": (dated("%Y年%m月%d日"), "a.csv"),
    "dates of eight digits": (dated("%Y%m%d"), "a.csv"),
    "a currency": (FRAME.assign(size=FRAME["size"].map("USD {}".format)).to_csv(index=False), "a.csv"),
    "a unit": (FRAME.assign(size=FRAME["size"].map("{} kg".format)).to_csv(index=False), "a.csv"),
    "commas between thousands": (grouped(","), "a.csv"),
    "points between thousands": (grouped(".", sep=";", decimal=","), "a.csv"),
    "points between thousands, and no other sign": (grouped(".").replace(",", ";"), "a.csv"),
    "points between thousands, before a currency": (
        FRAME.assign(people=[f"{count:,} €".replace(",", ".") for count in FRAME["people"]]).to_csv(
            index=False, sep=";", decimal=","
        ),
        "a.csv",
    ),
    "spaces between thousands": (grouped("\u202f"), "a.csv"),
}


@pytest.mark.parametrize("way", WRITTEN)
def test_a_table_is_the_same_however_it_is_written(tmp_path, way):
    content, name = WRITTEN[way]
    assert_same(read(tmp_path, content, name), read(tmp_path, CLEAN, "clean.csv"))


def test_row_names_of_r_need_no_header(tmp_path):
    for names in (range(1, 61), [f"Model {i}" for i in range(60)]):
        dataset = read(tmp_path, FRAME.set_axis(names).to_csv(sep=" ").lstrip('" '), "a.txt")
        np.testing.assert_array_equal(dataset.x_train, read(tmp_path, CLEAN).x_train)


@pytest.mark.parametrize("sign", ["?", "NA", "#N/A", "#NULL!", "#DIV/0!", "#NAME?", "\\N", "<NA>"])
def test_a_sign_of_a_missing_value_is_an_empty_cell(tmp_path, sign):
    missing = FRAME.mask(np.arange(300).reshape(60, 5) % 7 == 0).assign(label=FRAME["label"])
    assert_same(read(tmp_path, missing.to_csv(index=False, na_rep=sign)), read(tmp_path, missing.to_csv(index=False)))


@pytest.mark.parametrize("form", ["%H:%M:%S", "%H.%M.%S", "%I:%M:%S %p", "%H:%M:%S.%f", "0 days %H:%M:%S"])
def test_a_time_is_a_number(tmp_path, form):
    seconds = np.arange(60) * 1439
    times = pd.Series(pd.to_datetime(seconds, unit="s").strftime(form))
    dataset = read(tmp_path, FRAME.drop(columns="people").assign(day=times).to_csv())
    np.testing.assert_allclose(dataset.x_train[:, 1], seconds[draw_test_split(60, 0, "")[0]] / 3600, atol=1e-9)
    assert f"column 'day': {times[59]!r} is read as 23.58361111" in dataset.notes


def test_a_day_without_end_is_a_date(tmp_path):
    """Databases write 9999-12-31 for what has not ended."""
    dataset = read(
        tmp_path, FRAME.assign(day=["9999-12-31" if i % 5 == 0 else "2024-05-01" for i in range(60)]).to_csv()
    )
    assert set(dataset.x_train[:, 2]) == {2_932_896, 19_844}


@pytest.mark.parametrize("form", ["%m/%Y", "%m.%Y", "%Y.%m", "%Y%m", "%Y-%m", "%b %Y"])
def test_a_month_is_its_first_day(tmp_path, form):
    months = pd.Series(pd.date_range("2015-01-01", periods=60, freq="MS"))
    read_as = [read(tmp_path, FRAME.assign(day=months.dt.strftime(way)).to_csv()) for way in (form, "%Y-%m-%d")]
    assert_same(*read_as)


def test_fractions_of_a_second_are_parts_of_a_day(tmp_path):
    times = pd.Series(pd.date_range("2015-05-25 10:00", periods=60, freq="100ms")).dt.strftime("%d/%m/%Y %H:%M:%S.%f")
    days = read(tmp_path, FRAME.assign(day=times).to_csv()).x_train[:, 2]
    np.testing.assert_allclose((days - 16_580) * 86_400, 36_000 + draw_test_split(60, 0, "")[0] / 10, atol=1e-5)


def test_a_date_counts_days(tmp_path):
    dataset = read(tmp_path, CLEAN)
    days = np.concatenate([dataset.x_train, dataset.x_test])[:, 2]
    np.testing.assert_array_equal(
        np.sort(days), np.arange(60) + 19_750
    )  # 2024-01-28 is 54 years and 27 days after 1970
    assert "column 'day' holds dates, which become days since 1970-01-01" in dataset.notes


@st.composite
def frames(draw):
    """A small table, and how a program writes it."""
    rows = draw(st.integers(12, 30))
    number = st.floats(-1e6, 1e6).map(lambda value: round(value, 2))
    columns = {
        "a": draw(st.lists(number, min_size=rows, max_size=rows)),
        "b": draw(st.lists(st.integers(-9, 10**7), min_size=rows, max_size=rows)),
        "c": [("ä", "b c", "d, e")[i % 3] for i in range(rows)],
        "y": [("no", "yes")[i % 2] for i in range(rows)],
    }
    how = draw(
        st.fixed_dictionaries(
            {"sep": st.sampled_from(",;\t|"), "index": st.booleans(), "quoting": st.sampled_from([0, 1])}
        )
    )
    decimal = draw(st.sampled_from(".,")) if how["sep"] != "," else "."
    encoding = draw(st.sampled_from(["utf-8", "utf-8-sig", "utf-16"]))
    ending = draw(st.sampled_from(["\n", "\r\n"]))
    return pd.DataFrame(columns), how | {"decimal": decimal, "lineterminator": ending}, encoding


@pytest.mark.second_tier("integration")
@given(frames())
def test_any_small_table_is_the_same_however_a_program_writes_it(tmp_path_factory, drawn):
    frame, how, encoding = drawn
    path = tmp_path_factory.mktemp("table") / "a.csv"
    path.write_bytes(frame.to_csv(**how).encode(encoding))
    dataset = load_dataset(str(path), target_column="y")
    clean = load_dataset(frame, target_column="y")
    for one, other in zip(dataset[:4], clean[:4], strict=True):
        np.testing.assert_array_equal(one, other)
    expected = np.column_stack([frame["a"], frame["b"], frame["c"] == "b c", frame["c"] == "d, e", frame["c"] == "ä"])
    held = np.concatenate([dataset.x_test, dataset.x_train])
    np.testing.assert_array_equal(held, expected[np.random.default_rng(0).permutation(len(frame))].astype(float))


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"day": [f"{i % 9 + 2:02}/01/2024" for i in range(60)]}, "'02/01/2024' on line 2, .* 2024-02-01"),
        ({"size": range(60), "people": ["1,234"] * 60}, r"'1,234' on line 2, which may be 1234 or 1\.234;"),
        ({"people": [f"{i}.5" if i else "5,5" for i in range(60)]}, "except '5,5' on line 2; use .* write plain"),
        ({"day": [f"2024-01-{i % 28 + 1}" if i else "2024-13-01" for i in range(60)]}, "dates, except '2024-13-01'"),
        ({"people": [f"Smith {i}" for i in range(60)]}, "'people' has 48 different texts.*_columns=people,"),
        ({"size": [f"{i} {'cm' if i % 9 else 'm'}" for i in range(60)]}, "such as '.* c?m' and '.* c?m', which are"),
        ({"label": [f"{i}:30" if i % 2 else f"1:{i:02}:30" for i in range(60)]}, "'1:..:30' and '..:30', which"),
        ({"colour": ["Total" if i == 59 else "rot" for i in range(60)]}, r"line 61 seems to hold totals \('Total'\)"),
    ],
)  # fmt: skip
def test_what_a_table_does_not_say_is_asked(tmp_path, change, message):
    with pytest.raises(InputError, match=message):
        read(tmp_path, FRAME.assign(**change).to_csv(index=False))


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ("p,x,s\n" + "p,x,s\ne,x,s\n" * 20, "line 1 seems to be a row of data, because 'x' is also a value"),
        ("5.1,3.5,setosa\n" + "4.9,3,setosa\n" * 20, "'setosa' is also a value in its column; add a header"),
        ("5,3\n" + "4,2\n" * 20, r"line 1 holds numbers \(5, 3\)"),
        ("<!DOCTYPE html>\n<p>a, b</p>", "is a web page; a table"),
        (b"\x1f\x8b" + b"x" * 40, "a compressed file needs its suffix"),
    ],
)
def test_a_header_that_is_none_is_named(tmp_path, content, message):
    with pytest.raises(InputError, match=message):
        read(tmp_path, content)


def test_guesses_are_said(tmp_path):
    colours = np.resize(["red", "Red", "blue"], 60)
    row = draw_test_split(60, 0, "")[0][0]  # for training
    colours[row] = "grey"
    notes = " ".join(
        read(tmp_path, FRAME.assign(colour=colours, people=np.resize(["1 room", "2 rooms"], 60)).to_csv()).notes
    )
    assert "column 'colour' is read with 'red' as 'Red'" in notes
    assert f"1 of 3 texts occur in a single row (the first is 'grey' on line {row + 2})" in notes
    assert "column 'people' holds texts such as '1 room' and '2 rooms', which are not read as numbers" in notes


@pytest.mark.parametrize(("train", "test"), [("train.csv", "test.csv"), ("a_training-set.tsv", "a_testing-set.tsv")])
def test_two_tables_are_for_training_and_for_testing(tmp_path, train, test):
    FRAME[:45].to_csv(tmp_path / train, index=False)
    FRAME[45:][FRAME.columns[::-1]].to_csv(tmp_path / test, index=False)  # in another order
    both, one = (load_dataset(str(path), target_column="label") for path in (tmp_path, tmp_path / train))
    np.testing.assert_array_equal(both.x_train[:, 0], FRAME["size"][:45])
    np.testing.assert_array_equal(both.x_test[:, 0], FRAME["size"][45:])
    assert f"{test} beside it is not read" in " ".join(one.notes)
    FRAME[45:].assign(colour="lila").to_csv(tmp_path / test, index=False)
    notes = " ".join(load_dataset(str(tmp_path), target_column="label").notes)
    assert "15 of the test rows have texts that no training row has (the first is 'lila' on line 2" in notes
    FRAME[45:].drop(columns="label").to_csv(tmp_path / test, index=False)
    unlabeled = load_dataset(str(tmp_path), target_column="label")
    assert len(unlabeled.x_test) == 9
    assert "the split 'test' has no labels in the column 'label'" in unlabeled.notes
    FRAME[45:].drop(columns="day").to_csv(tmp_path / test, index=False)
    with pytest.raises(InputError, match=f"{test} lacks the column 'day'"):
        load_dataset(str(tmp_path), target_column="label")
    without = load_dataset(str(tmp_path), target_column="label", ignore_columns="Day")
    np.testing.assert_array_equal(without.x_test[:, :2], FRAME[["size", "people"]][45:])


def test_a_repeated_column_may_be_left_out(tmp_path):
    text = FRAME.assign(day=FRAME["people"]).rename(columns={"day": "people"}).to_csv(index=False)
    kinds = [column.kind for column in read(tmp_path, text, ignore_columns="people").columns]
    assert kinds == ["number", "ignored", "category"]


def test_a_program_names_columns_by_numbers():
    frame = FRAME.set_axis(range(5), axis=1)
    assert_same(load_dataset(frame, target_column=0), load_dataset(frame, target_column="0"))
    assert len(load_dataset(frame, target_column=4, owner_key=3).owners) == 3


def test_a_program_passes_tables_and_arrays():
    network = np.ones((2, 2)) / 2
    assert load_dataset(FRAME, target_column="label").classes == ("no", "yes")
    x, y = FRAME[["size", "people"]].to_numpy(), FRAME["label"].tolist()
    problem = ddjax.make_problem((x, y), network, standardize="none")
    seen = np.concatenate([problem.x, problem.reference, problem.x_test])
    np.testing.assert_allclose(np.sort(seen, 0), np.sort(x, 0).astype(np.float32))
    assert load_dataset((x, FRAME["label"])).classes == ("no", "yes")
    with pytest.raises(InputError, match="missing values"):
        load_dataset((x, FRAME["label"].where(FRAME["label"] == "no")))
    with pytest.raises(InputError, match="same shape"):
        load_dataset(([[1, 2], [3]], [0, 1]))
    four = ddjax.load_dataset((x[:40], y[:40], x[40:], y[40:]))
    np.testing.assert_array_equal(four.y_test, FRAME["label"][40:] == "yes")
    for wrong, message in ((3, "got a int"), ((x,), "got 1 array$"), ((x, 3), "number of examples, got 60 and 1")):
        with pytest.raises(InputError, match=message):
            ddjax.make_problem(wrong, network)
    with pytest.raises(InputError, match="target_column must name"):
        ddjax.make_problem(FRAME, network)


def test_sparse_arrays_are_dense_ones():
    import scipy.sparse

    x, y = RNG.integers(0, 3, (30, 4)).astype(float), np.arange(30) % 2
    for form in (scipy.sparse.csr_array, scipy.sparse.csc_matrix):
        np.testing.assert_array_equal(load_dataset((form(x), y)).x_train, load_dataset((x, y)).x_train)
    with pytest.raises(InputError, match="needs 80000 GB"):
        load_dataset((scipy.sparse.csr_array((10**7, 10**6)), np.zeros(10**7)))
