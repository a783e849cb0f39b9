"""Folders with a NumPy archive for each device, as PFLlib writes them."""

from collections.abc import Sequence
from functools import partial
from pathlib import Path

import numpy as np

from ddjax.data.assembly import assemble_dataset
from ddjax.data.examples import Examples, Splits, concatenate_examples
from ddjax.data.readers.npz import read_examples
from ddjax.data.registry import DATASETS, DatasetEntry, ReadOptions
from ddjax.extensions.readers.files import DataFile, devices_notes, open_files


def _open_folder(options: ReadOptions, path: str) -> Splits:
    return open_files(path, "npz", partial(_read_devices, options))


def _read_devices(options: ReadOptions, path: str, files: Sequence[DataFile]) -> Examples:
    """Read and concatenate the `.npz` files of one split, each of which holds the examples of one device.

    If all device names are numbers, the files are read in numerical order.
    """
    numbered = all(file.device.isdecimal() for file in files)
    parts = []
    numbered = numbered and len({int(file.device) for file in files}) == len(files)
    for file in sorted(files, key=lambda file: int(file.device)) if numbered else files:
        part = read_examples(options, str(file.path), "")
        if file.device and not options.owner_key and part.x.ndim:
            part = part._replace(owner=np.full(len(part.x), int(file.device) if numbered else file.device))
        parts.append(part._replace(files=[file.name] * len(part.x) if part.x.ndim else ()))
    return concatenate_examples(path, parts)._replace(notes=() if options.new else devices_notes(files))


DATASETS.add(
    DatasetEntry(
        "npz_folder",
        lambda options, path: assemble_dataset(_open_folder(options, path), options),
        uses=DATASETS["npz"].uses,
        form="FOLDER of .npz files",
        suffixes=(".npz",),
        recognize=Path.is_dir,
        read=_open_folder,
    )
)
