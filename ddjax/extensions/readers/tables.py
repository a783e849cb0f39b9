"""Readers of tables in CSV, Parquet, Arrow and JSON files. Plain `.txt` files are read as a table of documents."""

from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any

from ddjax.backend.text_files import read_text
from ddjax.data.assembly import assemble_dataset
from ddjax.data.dataset import Dataset
from ddjax.data.examples import Splits
from ddjax.data.labels import NEXT_TOKEN, check_task
from ddjax.data.readers.memory import open_objects
from ddjax.data.registry import DATASETS, DatasetEntry, ReadOptions
from ddjax.errors import InputError
from ddjax.extensions.readers.arrow_files import read_arrow_file
from ddjax.extensions.readers.csv_files import read_table
from ddjax.extensions.readers.file_index import FileIndex
from ddjax.extensions.readers.files import DataFile, Parts, devices_notes, open_files
from ddjax.extensions.readers.folder_levels import assign_splits, find_class_level, list_names
from ddjax.extensions.readers.folder_patterns import format_flag, write_dataset_pattern
from ddjax.extensions.readers.formats import SUFFIXES, TYPED_TABLES, detect_format, format_by_name, split_suffix, walk
from ddjax.extensions.readers.json_files import read_json_file
from ddjax.extensions.readers.named_files import open_named_files
from ddjax.extensions.readers.signal_files import are_signals
from ddjax.extensions.tables.rearranging import drop_repeated_files
from ddjax.extensions.tables.settings import CSV_USES, TABLE_USES
from ddjax.extensions.tables.table import Table, concatenate_tables, make_table


def read_csv(
    path: Any,
    target_column: str,
    seed: int,
    task: str = "",
    ignore_columns: str = "",
    *,
    input_key: str = "",
    owner_key: str = "",
    encoding: str = "",
    comment: str = "",
) -> Dataset:
    r"""Read a table as a dataset; without a separate test table, a fifth of the rows is held out.

    `csv_files.read_table` finds the separator and the header. `columns.parse_columns` decides what a column holds,
    and `labels.read_targets` decides whether the targets are classes or numbers. All columns but the target are inputs.
    A column of numbers or dates becomes one input; the median over the training rows replaces missing numbers. A column
    of texts is one-hot encoded, with one input for each distinct text in the training rows; a missing text is encoded
    as all zeros. Texts that differ only in leading, trailing or doubled spaces count as the same text.

    Identifiers and columns without a name, such as the index that pandas writes, are ignored. An identifier holds row
    numbers, or has a name such as `patient_id` and either over 100 values or fewer than five rows per value. The second
    column named `a` is called `a (2)`. In CSV and JSON, types follow from how the values are written. In Parquet, Arrow
    and DataFrames, numbers and dates keep their types, and strings of digits, such as postcodes, become categories.

    `Yes` and `yes` are one class or category, and so are `0` and `false`. Capitals stay significant among more than
    five single letters, in the forms of one short code (`AA`, `Aa`, `aa`), inside words (`hid`, `hId`), and in a
    `pandas.Categorical`. Whole numbers are classes if there are two of them, if at most 20 count up from −1, 0 or 1, or
    if they fill most of their range but skip a value between frequent ones, as 1, 2, 3, 5, 6 do.

    Args:
      path: path of the file, or of a folder with one table for training and one for testing, such as `train.csv` and
        `test.csv`. Instead of a path, you can pass a pandas `DataFrame`; its index is ignored.
      target_column: name of the column with the targets, or its position from 1; `-1` is the last column.
      seed: seed of the random split into training and test rows.
      task: `classification` or `regression`; empty to decide from the targets.
      ignore_columns: names of columns that are not inputs, joined by `+`.
      input_key: column of texts that is the only input; the texts become token ids (see `tokens.tokenize`).
      owner_key: column that contains the owner of each row; this column is not an input.
      encoding: encoding of the file; empty to use the file's byte-order mark, or else UTF-8.
      comment: prefix of the lines that are skipped, such as `#`; empty to skip no line.

    Raises:
      InputError: the file is missing or cannot be read, or a column or a row is unsuitable.

    Examples:
      >>> rows = [f"{20 + i},{'AB'[i % 2]},{'no' if i < 5 else 'yes'}" for i in range(10)]
      >>> _ = (folder / "people.csv").write_text("\n".join(["age,town,member", *rows]))
      >>> dataset = ddjax.data.read_csv(f"{folder}/people.csv", target_column="member", seed=0)
      >>> dataset.classes, [(column.name, column.kind) for column in dataset.columns]
      (('no', 'yes'), [('age', 'number'), ('town', 'category')])
      >>> dataset.x_train.shape, dataset.x_test.shape  # one column of age, two of town
      ((8, 3), (2, 3))
    """
    check_task(task)
    options = ReadOptions(
        seed, target_column=target_column, task=task, ignore_columns=ignore_columns, input_key=input_key,
        owner_key=owner_key, encoding=encoding, comment=comment,
    )  # fmt: skip
    return read_tables(options, path)


def read_tables(options: ReadOptions, path: Any) -> Dataset:
    """Make a dataset from a table or a folder of tables, in any format; see `read_csv` and `assign_roles`."""
    try:
        return assemble_dataset(open_tables(options, path), options)
    except InputError as error:
        if not options.target_column and (advice := _suggest_signals(options, path)):
            raise InputError(f"{error}; {advice}") from None
        if options.task != NEXT_TOKEN and not options.unlabeled and are_documents(path):
            raise InputError(f"{error}; if these are texts without labels, add --task={NEXT_TOKEN}") from None
        raise


def open_tables(options: ReadOptions, path: Any) -> Splits:
    """Return the splits of a table, or of a folder of tables."""
    if not isinstance(path, str | Path):
        return open_objects(path, options.ignore_columns)
    root = Path(path).expanduser()
    path = str(path)
    file_format = detected if (detected := detect_format(root)) in TYPED_TABLES else "csv"
    documents = options.task == NEXT_TOKEN and are_documents(path)
    read = partial(read_table_files, options, "documents" if documents else file_format)
    splits = open_files(path, file_format, read)
    test = root.parent / root.name.replace("train", "test")
    if options.new or test == root or not (root.is_file() and test.is_file()):
        return splits
    note = f"{test.name} beside it is not read; to use both files, name a folder that holds only them"
    return splits._replace(notes=(note,))


def open_label_tables(options: ReadOptions, path: str, tables: Sequence[Parts]) -> Splits:
    """Return the splits of these tables in a folder, whose other files they name."""
    file_format = SUFFIXES[split_suffix(tables[0][-1])[1]]
    read = partial(read_table_files, options, file_format, index=FileIndex(Path(path).expanduser()))
    return open_files(path, file_format, read, tables)


def read_table_files(
    options: ReadOptions, file_format: str, path: str, files: Sequence[DataFile], index: FileIndex | None = None
) -> Table:
    """Read the files of one split as one table; `index` is that of `open_named_files`."""
    import pyarrow as pa  # slow to import

    tables = []
    for file in files:
        if file_format == "documents":
            table = make_table(
                str(file.path), pa.table({"text": [read_text(str(file.path), ".txt", options.encoding)]})
            )
        elif file_format == "csv":
            column = _name_stored_column(options, file)
            name = str(file.path) if file.name else path
            table = read_table(name, options.encoding, options.comment, options.ignore_columns, column)
        else:
            table = (read_json_file if "json" in file_format else read_arrow_file)(file.path, options)
        if file_format != "documents" and options.opens_files:
            table = open_named_files(table, file.path, options, index)
        data, (part,) = table.data, table.parts
        constants = {name: value for name, value in file.constants.items() if name not in table.names}
        for name, value in constants.items():
            data = data.append_column(name, pa.repeat(pa.scalar(value, pa.string()), table.rows))
        columns = part.columns.union(constants) if part.columns and constants else part.columns
        part = part._replace(path=part.path if files[1:] else path, columns=columns, device=file.device, file=file.name)
        notes = (f"{file.path} has no rows",) if file.device and not table.rows else ()
        tables.append(
            table._replace(data=data, parts=(part,), untyped=table.untyped.union(constants), notes=table.notes + notes)
        )
    table = concatenate_tables(path, tables)
    if options.new:
        return table
    table = drop_repeated_files(table)
    present = {part.file for part in table.parts}
    return table._replace(notes=table.notes + devices_notes([file for file in files if file.name in present]))


def _name_stored_column(options: ReadOptions, file: DataFile) -> str:
    """Return the user's name or position of a column in the file, which shows whether it has a header."""
    target = "" if options.target_column in file.constants else options.target_column
    return target or options.input_key.partition("+")[0]


def _suggest_signals(options: ReadOptions, path: Any) -> str:
    """Return advice for a folder whose tables may be recordings in folders of classes; otherwise an empty text."""
    if not isinstance(path, str | Path) or not (root := Path(path).expanduser()).is_dir():
        return ""
    files = [parts for parts in walk(root) if len(parts) > 1 and format_by_name(parts) == "csv"]
    if not are_signals([root.joinpath(*parts) for parts in files], options):
        return ""
    split_of = assign_splits({parts[:-1] for parts in files})
    splits = {split: [parts for parts in files if split_of.get(parts[:-1]) == split] for split in {*split_of.values()}}
    folders = [parts[:-1] for parts in splits.get("train", files)]
    level = find_class_level(folders)
    if level is None or "train" not in splits or len(folders) < 3 * len(list_names(folders, level)):
        return ""
    return f"if each file is one signal, use {format_flag(str(path), write_dataset_pattern(splits, {level: 'label'}))}"


def are_documents(path: Any) -> bool:
    """Return whether a path is a `.txt` file, which may be compressed, or a folder whose data files are all `.txt`."""
    if not isinstance(path, str | Path):
        return False
    root = Path(path).expanduser()
    names = [parts[-1] for parts in walk(root) if format_by_name(parts)] if root.is_dir() else [root.name]
    return {split_suffix(name)[1] for name in names} == {".txt"}


DATASETS.add(
    DatasetEntry(
        "csv",
        read_tables,
        uses=CSV_USES,
        form="FILE.csv",
        suffixes=(".csv", ".tsv"),
        recognize=lambda path: detect_format(path) == "csv",
        read=open_tables,
    )
)
DATASETS.add(
    DatasetEntry(
        "parquet",
        read_tables,
        uses=TABLE_USES,
        form="FILE.parquet",
        suffixes=tuple(suffix for suffix, name in SUFFIXES.items() if name in TYPED_TABLES),
        recognize=lambda path: detect_format(path) in TYPED_TABLES,
        read=open_tables,
    )
)
