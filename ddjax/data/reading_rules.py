"""Rules for reading data that have changed between releases; stored work keeps its data, and so its rules."""

from typing import NamedTuple


class ReadingRules(NamedTuple):
    """Which rules the readers follow; new work follows all of them.

    Attributes:
      finds_class_level: whether folders of clients or domains may lie above the classes.
      allows_missing_header: whether a table may have no header.
      opens_named_files: whether a column with the names of files stands for these files.
      resamples_audio: whether `sample_rate` resamples recordings, instead of only declaring their rate.
      recognizes_leaf_inputs: whether rows of LEAF can be images or characters.
      assembles_tfds: whether the splits, images and columns of TensorFlow Datasets are treated like those of files.
      finds_further_splits: whether a column of a table, and folders such as `trainset`, name splits.
      indexes_files: whether the files that a table names are looked up in a `FileIndex`.
      checks_class_folders: whether a table of labels can overrule folders, and masks are refused.
      reads_signals: whether files of numbers are signals, and files without a suffix can be texts.
      aligns_jpeg: whether resizing leaves out the padding that the fast decoding of a JPEG file adds.
      keeps_stray_quotes: whether quotation marks in a TSV file are text if they would merge its rows.
      sorts_owners_by_number: whether the owner `client_2` comes before the owner `client_10`.
      reads_signals_as_tables: whether signals are recognized and parsed by the reader of tables.
      allows_checksum_suffixes: whether the name of a text may end in any checksum, such as `.3fa85f64`.
      ignores_case_of_categories: whether `GRAZ` in a test or reference row is the category `Graz`.
      adapts_reference: whether another dataset gets the columns, the pixels and the vocabulary of the devices' data.
      scales_by_own_inputs: whether the scale of pixels never follows from a reference set of another source.
    """

    finds_class_level: bool = True
    allows_missing_header: bool = True
    opens_named_files: bool = True
    resamples_audio: bool = True
    recognizes_leaf_inputs: bool = True
    assembles_tfds: bool = True
    finds_further_splits: bool = True
    indexes_files: bool = True
    checks_class_folders: bool = True
    reads_signals: bool = True
    aligns_jpeg: bool = True
    keeps_stray_quotes: bool = True
    sorts_owners_by_number: bool = True
    reads_signals_as_tables: bool = True
    allows_checksum_suffixes: bool = True
    ignores_case_of_categories: bool = True
    adapts_reference: bool = True
    scales_by_own_inputs: bool = True


OLDEST_RULES = ReadingRules._make(False for _ in ReadingRules._fields)
