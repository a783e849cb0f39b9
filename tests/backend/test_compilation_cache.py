"""Entries of JAX's cache that a full disk has cut off."""

import numpy as np

from ddjax.backend import unstable
from ddjax.backend.compilation_cache import remove_truncated_entries


def test_only_truncated_entries_are_removed(tmp_path):
    entry = unstable.compress_executable(np.random.default_rng(0).bytes(5000))
    intact, cut, empty, foreign = (f"jit_step-{64 * digit}-cache" for digit in "0123")
    files = {intact: entry, cut: entry[:1024], empty: b"", foreign: b"?", "my-cache": b""}
    for _ in range(2):  # the disk is full again
        for name, content in files.items():
            (tmp_path / name).write_bytes(content)
        remove_truncated_entries(tmp_path)
        assert [name for name in files if (tmp_path / name).exists()] == [intact, foreign, "my-cache"]
