"""An index of a dataset's files, in which the names in its tables are looked up."""

import collections
import functools
import os
from collections.abc import Sequence
from pathlib import Path

from ddjax.data.examples import interpret_split
from ddjax.errors import InputError
from ddjax.extensions.readers.formats import find_medium, walk

Parts = tuple[str, ...]


class FileIndex:
    """The images, recordings and texts below the folder `root`, which is listed only when a name needs it.

    A name is the end of a path, and may lack the suffix of an image or a recording. `depth` limits the levels of
    subfolders.
    """

    def __init__(self, root: Path, depth: int | None = None):
        self.root = root
        self._depth = depth
        self._by_length: dict[int, dict[Parts, list[Parts]]] = {}

    @functools.cached_property
    def _files(self) -> list[Parts]:
        return [parts for parts in walk(self.root, self._depth) if find_medium(parts[-1:])]

    def find(self, name: str) -> list[Parts]:
        """Return all files that a name may stand for."""
        ending = tuple(part for part in name.split("/") if part not in ("", "."))
        if ending and len(ending) not in self._by_length:
            self._by_length[len(ending)] = self._index_endings(len(ending))
        files = self._by_length.get(len(ending), {}).get(ending, [])
        if not files and len(ending) > 1 and ending[0] == self.root.absolute().name:
            return self.find("/".join(ending[1:]))
        return files

    def _index_endings(self, length: int) -> dict[Parts, list[Parts]]:
        index = collections.defaultdict(list)
        for parts in self._files:
            index[parts[-length:]].append(parts)
            stem, suffix = os.path.splitext(parts[-1])
            if suffix.lower() != ".txt":
                index[(*parts[-length:-1], stem)].append(parts)
        return index

    def locate(self, table: Path, names: Sequence[str], splits: Sequence[str]) -> list[str]:
        """Return the path for each name in a table, given the split of its row; it is empty if there is no file.

        If a name has several files, a file below the table's folder comes first, then one in a folder of the row's
        split, and then one in the only folder that has all names.

        Raises:
          InputError: a name is ambiguous.
        """
        home = Path(os.path.relpath(table.parent, self.root)).parts
        meaning = functools.cache(interpret_split)
        matches = [self.find(name) for name in names]

        def find_place(name: str, file: Parts) -> tuple[Parts, str]:
            suffix = "" if name.endswith(file[-1]) else os.path.splitext(file[-1])[1]
            return file[: -1 - name.count("/")], suffix

        counts = collections.Counter(
            find_place(name, x) for name, files in zip(names, matches, strict=True) for x in files
        )

        def rank(name: str, split: str, file: Parts) -> tuple[bool, ...]:
            place = find_place(name, file)
            is_complete = counts[place] == len(names)
            return place[0] == home, file[: len(home)] == home, split in map(meaning, file[:-1]), is_complete

        paths = []
        for name, split, files in zip(names, splits, matches, strict=True):
            if len(files) > 1:
                files = sorted(files, key=functools.partial(rank, name, split), reverse=True)
                if rank(name, split, files[0]) == rank(name, split, files[1]):
                    first, second = map("/".join, files[:2])
                    raise InputError(f"{table}: {name!r} may be {first} or {second}; write paths relative to the table")
            paths.append(os.path.join(self.root, *files[0]) if files else "")
        return paths
