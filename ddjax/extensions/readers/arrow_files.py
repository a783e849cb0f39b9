"""Parquet and Arrow files."""

from pathlib import Path
from typing import TYPE_CHECKING, Any

from ddjax.backend.text_files import LARGEST
from ddjax.data.limits import check_memory
from ddjax.data.registry import ReadOptions
from ddjax.errors import InputError, missing_file_error
from ddjax.extensions.tables.table import Table, innermost_type, is_string, make_table, parse_column_names

if TYPE_CHECKING:
    import pyarrow as pa

_VALUES = 2**22  # per batch


def read_arrow_file(file: Path, options: ReadOptions) -> Table:
    """Read a Parquet file, or an Arrow file in the IPC file or stream format.

    Raises:
      InputError: the file is missing or damaged, or does not fit into memory.
    """
    import pyarrow as pa  # slow to import

    try:
        with file.open("rb") as content:
            start = content.read(6)
        if start[:4] in (b"PAR1", b"PARE"):  # the second mark is that of an encrypted file
            data = _read_parquet(file, options)
        else:  # `datasets` writes streams, and most other programs write files; both stay on the disk
            data = (pa.ipc.open_file if start == b"ARROW1" else pa.ipc.open_stream)(pa.memory_map(str(file))).read_all()
            _check_text_size(file, data)
    except FileNotFoundError:
        raise missing_file_error(str(file)) from None
    except MemoryError:  # which is an ArrowException, too
        raise
    except (pa.ArrowException, OSError) as error:
        raise InputError(f"{file} is not a readable Parquet or Arrow file: {' '.join(str(error).split())}") from None
    return make_table(str(file), data, options.ignore_columns)


def _read_parquet(file: Path, options: ReadOptions) -> pa.Table:
    """Read a Parquet file; the columns in `options.ignore_columns` may be skipped and filled with nulls.

    Before reading, estimate from the file's metadata whether the data fit into memory.
    """
    import pyarrow as pa
    import pyarrow.parquet as pq

    with pq.ParquetFile(file, coerce_int96_timestamp_unit="us") as content:  # Spark's nanoseconds end in 2262
        schema, metadata = content.schema_arrow, content.metadata
    if len({*schema.names}) < len(schema):
        raise InputError(f"{file}: two columns have the same name; the columns are {', '.join(schema.names)}")
    if not metadata.num_rows:
        return schema.empty_table()
    ignored = set() if options.new else {*parse_column_names(options.ignore_columns, schema.names)}
    ignored -= {options.target_column, options.owner_key, options.input_key}
    size = values = 0
    for group in map(metadata.row_group, range(metadata.num_row_groups)):
        for column in map(group.column, range(group.num_columns)):
            path = column.path_in_schema
            if ignored.isdisjoint((path, path.partition(".")[0])):
                pixels = ".list." in path and column.physical_type.startswith("INT")
                size += max(column.total_uncompressed_size, column.num_values * (1 if pixels else 4))
                values += column.num_values
    check_memory(str(file), 2 * size)
    # A text that many rows repeat is stored once, so its size shows only in the dictionary.
    texts = {field.name: field.type for field in schema if is_string(field.type) and field.name not in ignored}
    names = [name for name in schema.names if name not in ignored]
    batches = []
    with pq.ParquetFile(file, read_dictionary=[*texts], coerce_int96_timestamp_unit="us") as content:
        rows = max(1, _VALUES * metadata.num_rows // max(1, values))
        for batch in content.iter_batches(rows, columns=names if ignored else None):
            batches.append(pa.table(batch.columns if options.new else [*map(shrink_lists, batch.columns)], names))
    data = pa.concat_tables(batches, promote_options="permissive")
    _check_text_size(file, data)
    columns = []
    for name in schema.names:
        if name in ignored:
            columns.append(pa.nulls(len(data)))
        elif name in texts:
            columns.append(data[name].cast(texts[name]))
        else:
            columns.append(data[name])
    return pa.table(columns, schema.names, metadata=schema.metadata)


def _check_text_size(file: Path, data: pa.Table) -> None:
    """Raise `InputError` if the dictionary-encoded text columns would be too large once they are decoded.

    They must fit both into the free memory and under the fixed size limit `LARGEST`.
    """
    import pyarrow as pa
    import pyarrow.compute as pc

    size = sum(
        pc.sum(pc.binary_length(chunk.dictionary).take(chunk.indices)).as_py() or 0
        for column in data.columns
        if pa.types.is_dictionary(column.type) and is_string(column.type.value_type)
        for chunk in column.chunks
    )
    if size > LARGEST:
        raise InputError(
            f"{file} holds {size / 1e9:.3g} GB of text, above the limit of {LARGEST / 1e9:.2g} GB; save fewer rows"
        )
    check_memory(str(file), size)


def shrink_lists(column: Any) -> Any:
    """Cast lists of 32-bit or 64-bit integers to uint8 if all values fit, so that pixels take less memory."""
    import pyarrow as pa

    inner, depth = innermost_type(column.type)
    if not (pa.types.is_list(column.type) and pa.types.is_integer(inner) and inner.bit_width > 16):
        return column
    small = pa.uint8()
    for _ in range(depth):
        small = pa.list_(small)
    try:
        return column.cast(small)
    except pa.ArrowException:
        return column
