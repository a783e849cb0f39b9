"""Conformance checks for your own components: mixers, algorithms, models and datasets.

A check that fails raises an `AssertionError` that says what is wrong. ddjax's own test suite runs these checks on all
registered components. If several accelerators are available, the mixer and algorithm checks also compare sharded and
unsharded results. (With the XLA flag `--xla_force_host_platform_device_count=2`, a CPU counts as two accelerators.)
"""

from ddjax.testing.algorithms import check_algorithm
from ddjax.testing.data import check_dataset
from ddjax.testing.mixers import check_mixer
from ddjax.testing.models import check_model

__all__ = ["check_algorithm", "check_dataset", "check_mixer", "check_model"]
