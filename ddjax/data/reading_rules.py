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
    """

    finds_class_level: bool = True
    allows_missing_header: bool = True
    opens_named_files: bool = True
    resamples_audio: bool = True
    recognizes_leaf_inputs: bool = True
    assembles_tfds: bool = True


OLDEST_RULES = ReadingRules._make(False for _ in ReadingRules._fields)
