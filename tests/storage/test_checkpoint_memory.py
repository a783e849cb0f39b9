"""The memory that writing checkpoints takes."""

import sys

import pytest

WRITE_OFTEN = """
import contextlib, pathlib, resource, sys
import numpy as np
from ddjax.backend.host import keep_freed_memory
from ddjax.simulation import checkpoint

keep_freed_memory()
peaks = []
for step in range(1, 9):
    arrays = {"a": np.random.default_rng(step).random((4096, 7840), np.float32), "b": np.ones((4096, 2560), np.float32)}
    with contextlib.closing(checkpoint.open_manager(pathlib.Path(sys.argv[1]), alone=True)) as manager:
        checkpoint.write_checkpoint(manager, step, arrays, {})
    del arrays, manager
    peaks.append(resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024)
print((peaks[-1] - peaks[0]) / 1.7e8)
"""


@pytest.mark.second_tier("integration")
@pytest.mark.skipif(sys.platform != "linux", reason="it concerns the allocator of glibc")
def test_later_checkpoints_add_less_than_a_copy_of_the_state_to_the_peak(launch, tmp_path):
    process = launch([sys.executable, "-c", WRITE_OFTEN, str(tmp_path)])
    copies, errors = process.communicate()
    assert process.returncode == 0, errors
    assert float(copies) < 1
