"""Sweeps that one process repeats, as in a notebook."""

import gc
import platform
import subprocess
import sys

import jax
import pytest

import ddjax
from ddjax.types import Problem

PROGRAM = """
import ddjax, numpy as np, psutil
random = np.random.default_rng(0)
dataset = random.random((25_000, 500), "float32"), random.integers(5, size=25_000)
settings = {"algorithm": "dsgd", "models": "linear", "devices": 4, "rounds": 2, "host_devices": 1, "verbose": False}
for seed in range(6):
    ddjax.sweep(dataset=dataset, seed=seed, **settings)
    print(psutil.Process().memory_info().rss / 1e6)
"""


@pytest.mark.second_tier("integration")
@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="other C libraries manage memory differently")
def test_sweeps_over_50_megabytes_do_not_grow_the_process(tmp_path):
    output = subprocess.run([sys.executable, "-c", PROGRAM], cwd=tmp_path, capture_output=True, check=True, timeout=600)
    megabytes = [*map(float, output.stdout.split())]
    assert megabytes[-1] - max(megabytes[:2]) < 75


@pytest.mark.slow
@pytest.mark.parametrize("function", [ddjax.sweep, ddjax.train], ids=["sweep", "train"])
@pytest.mark.parametrize("algorithm", ["dsgd", "fedproto"])
def test_no_data_wait_for_the_garbage_collector(function, algorithm):
    def count_problems():
        """Problems that have only shapes do not count; the last programs keep those."""
        problems = [value for value in gc.get_objects() if type(value) is Problem]
        return sum(any(type(leaf) is not jax.ShapeDtypeStruct for leaf in jax.tree.leaves(item)) for item in problems)

    gc.collect()
    before = count_problems()
    gc.disable()
    try:
        function(algorithm=algorithm, models="linear", devices=4, rounds=2, verbose=False)
        assert count_problems() <= before
    finally:
        gc.enable()
