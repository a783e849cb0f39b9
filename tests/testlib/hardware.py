"""Thresholds of other hardware for the CPU on which the tests run."""

import dataclasses

from ddjax.backend.hardware import HARDWARE

ROWS = dict(HARDWARE)


def use_hardware(patch, name="cpu", **thresholds):
    """Let a CPU follow the row `name`, with some other `thresholds`, until `patch` is undone."""
    patch.setitem(HARDWARE, "cpu", dataclasses.replace(ROWS[name], **thresholds))
