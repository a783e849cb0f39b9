"""Patterns of paths, and the layouts in which datasets are published."""

import re
import shlex
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from PIL import Image, ImageOps

import ddjax
from ddjax import InputError, load_dataset
from ddjax.data import ReadOptions
from ddjax.data.new_examples import read_extra_test, read_new_examples, read_reference
from ddjax.data.patterns import compile_pattern
from ddjax.data.preprocessing.transform import describe_unscaled
from ddjax.extensions.media.images import decode_images

CLASSES = "ant", "bee", "fly"
TRAIN, TEST, ALL = range(18), range(18, 24), range(24)


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def fill(text, n):
    hot = ",".join(str(int(n % 3 == k)) for k in range(3))
    return text.format(n=n, again=n % 18, c=CLASSES[n % 3], odd=n % 2, s="test" if n in TEST else "train", hot=hot)


def place(name):
    path = Path("d", name)
    path.parent.mkdir(parents=True, exist_ok=True)
    return path


def write_images(name, numbers=ALL):
    """Write images whose first pixel is their number."""
    for n in numbers:
        Image.fromarray(n + np.arange(64, dtype=np.uint8).reshape(8, 8)).save(place(fill(name, n)))


def write_rows(name, header, row, numbers=ALL):
    place(name).write_text(header + "\n" + "\n".join(fill(row, n) for n in numbers), "utf-8")


def assert_examples(data, test=None):
    numbers = [x[:, 0, 0].tolist() for x in (data.x_train, data.x_test)]
    assert sorted(numbers[0] + numbers[1]) == [*ALL]
    assert test is None or sorted(numbers[1]) == [*test]
    assert [data.classes[y] for y in (*data.y_train, *data.y_test)] == [CLASSES[n % 3] for n in numbers[0] + numbers[1]]


def find_patterns(*texts):
    return [shlex.split(quoted)[0] for quoted in re.findall("--dataset=('.*?')", " ".join(map(str, texts)))]


def describe(data):
    return describe_unscaled(data) | {"classes": data.classes}


@pytest.mark.parametrize(
    ("pattern", "path", "fields"),
    [
        ("{a}_{b}_*.wav", "1_jo_7_x.wav", {"a": "1", "b": "jo"}),
        ("*_{a}.png", "x_y_z.png", {"a": "z"}),
        ("**/{a}/*", "p/q/r/s.png", {"a": "r"}),
        ("{a}/**/*.png", "p/s.png", {"a": "p"}),
        ("{a}/**", "p/q/s.png", {"a": "p"}),
        ("[x] (1)?+{0}/{a}", "[x] (1)?+{0}/é", {"a": "é"}),
        ("{a}/{a}_*", "p/q_1", None),
        ("*.png", "p/s.png", None),
        ("{a}.png", "spng", None),
    ],
)
def test_what_a_pattern_matches(pattern, path, fields):
    match = compile_pattern(pattern).fullmatch(path)
    assert (match and match.groupdict()) == fields


def test_fields_are_labels_owners_splits_or_numbers():
    write_images("{s}/{c}_p{odd}_{n}.png")
    place("notes.md").touch()
    pattern = "d/{split}/{label}_{owner}_{age}.png"
    data = load_dataset(pattern)
    assert_examples(data, TEST)
    assert [data.owners[owner] for owner in data.owner] == [f"p{n % 2}" for n in data.x_train[:, 0, 0]]
    assert "the pattern matches 24 files, and leaves out 1 (notes.md)" in data.notes
    ages = load_dataset(pattern, target_column="age")
    np.testing.assert_array_equal(ages.y_train, ages.x_train[:, 0, :1])
    np.testing.assert_equal(read_extra_test(pattern, describe(data), ReadOptions())[:2], (data.x_test, data.y_test))
    np.testing.assert_array_equal(read_reference(pattern, data).x_train, data.x_train)
    assert len(read_new_examples("d/**/*.png", describe(data), ReadOptions()).names) == 24


@pytest.mark.parametrize(
    ("pattern", "message"),
    [
        ("d/{label}.png", "one of the files is 'd/train/"),
        ("e/{label}/*", "no folder 'e'"),
        ("d/{label}/{split}_*", "{split} is 'ant' in test/ant_18.png"),
        ("d/*/{kind}_*", "no field {label}.*its fields: kind"),
    ],
)
def test_a_wrong_pattern_is_explained(pattern, message):
    write_images("{s}/{c}_{n}.png")
    with pytest.raises(InputError, match=message):
        load_dataset(pattern)


def test_a_path_that_exists_is_no_pattern():
    write_images("{{x}}/{c}/{n}.png")
    np.testing.assert_equal(load_dataset("d/{x}")[:4], load_dataset("d/{x}/{label}/*")[:4])


@pytest.mark.second_tier("extensions")
@pytest.mark.usefixtures("sketched")
def test_stored_work_depends_only_on_the_files_that_match():
    write_images("{c}_{n}.png")
    settings = {"dataset": "d/{label}_*.png", "algorithm": "local", "models": "linear", "devices": 2, "rounds": 1}
    calls = {ddjax.sweep: {"output_dir": "d/sweep"}, ddjax.train: {"output_dir": "d/run", "resume": True}}
    for call, folder in [*calls.items()] * 2:
        call(**settings, **folder)
    assert len(ddjax.load_run("d/run").predict("d/ant_*.png")) == 8
    write_images("{c}_{n}.png", [30])
    for call, folder in calls.items():
        with pytest.raises(InputError, match="changed"):
            call(**settings, **folder)


@pytest.mark.parametrize("name", ["{c}/{n}.png", "{s}set/{c}/img/{n}.png", "site_{odd}/{s} Data/{c}/{n}.png"])
def test_the_printed_pattern_gives_the_same_dataset(name):
    write_images(name)
    data = load_dataset("d")
    assert_examples(data, TEST if "{s}" in name else None)
    (pattern,) = find_patterns(*data.notes)
    again = load_dataset(pattern)
    np.testing.assert_equal((*again[:4], again.owner), (*data[:4], data.owner))


def test_an_ambiguous_folder_needs_a_level_or_owners():
    write_images("{c}/indoor/{n}.png", TRAIN)
    write_images("{c}/outdoor/{n}.png", TEST)
    with pytest.raises(InputError, match=r"--target_column=1 \(ant, .* or --target_column=2 \(indoor, outdoor"):
        load_dataset("d")
    assert [load_dataset("d", target_column=level).classes for level in (1, 2)] == [CLASSES, ("indoor", "outdoor")]
    assert load_dataset("d", partition="natural", devices=3).owners == CLASSES


@pytest.mark.parametrize(
    ("image", "mask"),
    [
        ("{s}/{n}-{c}.png", ""),
        ("{c}/images/{n}.png", "{c}/masks/{n}.png"),
        ("{c}/{n}.bmp", "{c}/{n}.png"),
        ("{c}/scan ({n}).png", "{c}/scan ({n})_mask.png"),
    ],
)
def test_masks_and_labels_in_names_are_refused_with_a_pattern_that_works(image, mask):
    write_images(image)
    if mask:
        Image.new("L", (8, 8)).save(place("overview.png"))
    for n in ALL if mask else ():
        Image.fromarray(np.eye(8, dtype=bool)).save(place(fill(mask, n)))
    with pytest.raises(InputError) as refusal:
        load_dataset("d")
    assert_examples(load_dataset(*find_patterns(refusal.value)))


def test_photos_of_masks_are_a_class():
    write_images("mask/{n}.png")
    write_images("none/{n}.png")
    assert load_dataset("d").classes == ("mask", "none")


@pytest.mark.parametrize(
    ("image", "table", "header", "row"),
    [
        ("{s}/{n}.png", "all.csv", "file,label", "{n}.png,{c}"),
        ("{s}/{again}.png", "meta/all.csv", "file,label,usage", "{again}.png,{c},{s}"),
        ("fold{odd}/x{n}.png", "all.csv", "id,label,split", "x{n},{c},{s}"),
        ("{s}/{n}.png", "all.csv", "file,ant,bee,fly", "{s}/{n}.png,{hot}"),
        ("{s}/{n}.png", "all.txt", "", "{s}/{n}.png {c}"),
    ],
)
def test_one_table_has_the_labels_of_all_splits(image, table, header, row):
    write_images(image)
    write_rows(table, header, row)
    assert_examples(load_dataset("d"), TEST)


def test_each_table_gets_the_files_of_its_split():
    for split, numbers in (("train", TRAIN), ("val", TEST)):
        write_images(split + "/{again}.png", numbers)
        write_rows(f"{split}.csv", "file,label", "{again}.png,{c}", numbers)
    assert_examples(load_dataset("d"), TEST)


def test_an_ambiguous_or_missing_file_is_refused():
    write_rows("all.csv", "file,label,age", "{n}.png,{c},{n}")
    with pytest.raises(InputError, match="folder that holds both the table and these files"):
        load_dataset("d/all.csv", target_column="label")
    write_images("small/{n}.png")
    write_images("large/{n}.png")
    with pytest.raises(InputError, match=r"may be large/0\.png or small/0\.png"):
        load_dataset("d/all.csv")


def test_a_column_or_a_field_divides_plain_tables():
    write_rows("all.csv", "x,label,part", "{n},{c},{s}")
    data = load_dataset("d/all.csv", target_column="label")
    assert data.x_test.tolist() == [[n] for n in TEST]
    assert read_reference("d/all.csv", data).x_train.tolist() == [[n] for n in TRAIN]
    assert len(load_dataset("d/all.csv", target_column="label", ignore_columns="part").y_test) < len(TEST)
    for name, numbers in {"trainset/a": range(9), "trainset/b": range(9, 18), "testset/a": TEST}.items():
        write_rows(f"t/{name}.csv", "x,label", "{n},{c}", numbers)
    for spec in ("d/t", "d/t/{split}/{owner}.csv"):
        divided = load_dataset(spec, target_column="label")
        np.testing.assert_equal((*divided[:4], divided.owners), (*data[:4], ("a", "b")))


@pytest.mark.parametrize(
    ("suffix", "options"), [("txt", {"sep": " ", "header": False}), ("csv", {"sep": ";", "decimal": ","})]
)
def test_files_of_numbers_are_signals(suffix, options):
    signals = [np.random.default_rng(n).normal([0, 900], [1, 50], (9 + n % 2, 2)).round(3) for n in ALL]
    for n, signal in enumerate(signals):
        pd.DataFrame(signal, columns=["x", "p"]).to_csv(place(fill("{s}/{c}/{n}." + suffix, n)), index=False, **options)
    try:
        data = load_dataset("d")
    except InputError as refusal:
        assert suffix == "csv"
        data = load_dataset(*find_patterns(refusal))
    np.testing.assert_allclose(data.x_train[0], [*signals[0], signals[0].mean(0)])
    problem, metadata = ddjax.data.prepare_problem(data, np.ones((1, 1)), reference_source="none")
    np.testing.assert_allclose([problem.x.mean((0, 1)), problem.x.std((0, 1))], [[0, 0], [1, 1]], atol=1e-4)
    for spec in (f"d/test/ant/18.{suffix}", "d/test/ant", "d/test/ant/*"):
        new = read_new_examples(spec, metadata, ReadOptions()).x[0]
        assert any(np.allclose(new, x) for x in problem.x_test)
    np.testing.assert_array_equal(read_reference("d", data).x_train, data.x_train)
    place(f"test/ant/21.{suffix}").write_text("1 2\n3 4\n5 x\n", "utf-8")
    with pytest.raises(InputError, match="line 3 has 'x'"):
        load_dataset("d/{split}/{label}/*")


def test_a_file_of_numbers_per_client_is_a_table():
    write_rows("client_1/data.txt", "", "{n} 0.5 {odd}", TRAIN)
    write_rows("client_2/data.txt", "", "{n} 1.5 {odd}", TEST)
    data = load_dataset("d", target_column=-1, needs_test_set=False, keep_columns=1)
    assert (data.x_train[:, 0].tolist(), data.owners) == ([*ALL], ("client_1", "client_2"))


@pytest.mark.parametrize("orientation", [1, 3, 6])
def test_a_jpeg_file_is_resized_without_a_shift(orientation):
    exif = Image.Exif()
    exif[274] = orientation
    Image.fromarray(np.add(*np.indices((129, 121), np.uint8))).save("ramp.jpg", quality=98, exif=exif)
    with Image.open("ramp.jpg") as image:
        plain = np.asarray(ImageOps.exif_transpose(image).resize((12, 14), Image.Resampling.BILINEAR), int)
    assert abs(decode_images(["ramp.jpg"], "", size=(14, 12))[0][0] - plain).mean() < 1


def test_images_keep_their_16_bits():
    deep = np.arange(0, 4096, 64, np.uint16).reshape(8, 8)
    Image.fromarray(deep).save("deep.png")
    Image.new("L", (8, 8), 255).save("white.png")
    np.testing.assert_array_equal(decode_images(["white.png", "deep.png"], "")[0], [np.full((8, 8), 65535), deep])


def test_texts_are_the_same_in_any_layout():
    order = sorted(ALL, key=lambda n: (n % 3, str(n)))
    texts = [fill('"Note {n} says that it is a {c}', n) for n in order]
    expected = load_dataset(pd.DataFrame({"text": texts, "label": [CLASSES[n % 3] for n in order]}))
    for n, text in zip(order, texts, strict=True):
        place(fill("posts/{c}/{n}", n)).write_text(text, "utf-8")
    write_rows("quotes.tsv", "label\ttext", '{c}\t"Note {n} says that it is a {c}', order)
    write_rows("two.csv", "title,body,label", '"""Note {n}",says that it is a {c},{c}', order)
    for path, options in {"posts": {}, "quotes.tsv": {}, "two.csv": {"input_key": "title+body"}}.items():
        data = load_dataset(f"d/{path}", **options)
        np.testing.assert_equal(data[:4], expected[:4])
        new = read_new_examples(f"d/{path}", describe(data), ReadOptions(**options)).x
        assert sorted(new.tolist()) == sorted([*data.x_train.tolist(), *data.x_test.tolist()])


@pytest.mark.parametrize("title", ["Insects of 1990", "Insects,,"])
def test_a_title_may_precede_a_table_without_a_header(title):
    write_rows("uci.data", title, "{n},0.5,{c}")
    assert load_dataset("d/uci.data", target_column=-1, needs_test_set=False, keep_columns=1).x_train[
        :, 0
    ].tolist() == [*ALL]


def test_an_arff_file_is_named():
    write_rows("a.csv", "% a comment\n\n@RELATION a\n@data", "{n},{c}")
    with pytest.raises(InputError, match="loadarff"):
        load_dataset("d/a.csv")


def test_signals_with_their_channels_in_another_order_are_refused():
    for n in ALL:
        place(fill("{s}/{c}/{n}.csv", n)).write_text(("y,x" if n in TEST else "x,y") + f"\n1,2\n3,{n}\n", "utf-8")
    message = "has the columns y, x, but other signals have x, y"
    with pytest.raises(InputError, match=message):
        load_dataset("d/{split}/{label}/*.csv")
    data = load_dataset("d/train/{label}/*.csv")
    _, metadata = ddjax.data.prepare_problem(data, np.ones((1, 1)), reference_source="none")
    with pytest.raises(InputError, match=message):
        read_new_examples("d/test/ant/18.csv", metadata, ReadOptions())


def test_a_pattern_must_neither_pool_splits_nor_cut_labels():
    write_images("{s}/{c}_{n}.png")
    assert load_dataset("d/{split}/{label}_*.png").classes == CLASSES
    with pytest.raises(InputError, match="would train on the folder test too"):
        load_dataset("d/*/{label}_*.png")
    place("train/ant_0.png").rename("d/train/ant_lion_0.png")
    with pytest.raises(InputError, match=r"ant_lion_0\.png to 'ant'"):
        load_dataset("d/{split}/{label}_*.png")


@pytest.mark.parametrize("name", ["{n}.3fa85f64", "{n}.2003-12-18.0A1B2C3D4E5F60718293A4B5C6D7E8F9"])
def test_the_name_of_a_text_may_end_in_a_checksum(name):
    for n in ALL:
        place(fill("{s}/{c}/" + name, n)).write_text("Subject: a few words", "utf-8")
    data = load_dataset("d")
    assert data.tokens
    assert len(data.y_train) + len(data.y_test) == len(ALL)


def test_images_that_json_lines_name_are_not_reported_as_unread():
    for n in ALL:
        Image.new("L", (8, 8)).save(place(f"{n}.png"))
    rows = pd.DataFrame({"file_name": [f"{n}.png" for n in ALL], "label": [n % 2 for n in ALL]})
    rows.to_json(place("metadata.jsonl"), orient="records", lines=True)
    place("notes.md").write_text("Our photos.", "utf-8")
    assert "files that are not read (1): notes.md" in load_dataset("d").notes
