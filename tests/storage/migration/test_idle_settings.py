"""A stored sweep continues although it lists a setting that had no effect."""

import json

import pytest
from testlib.tiny_runs import base_settings

import ddjax
from ddjax.settings import usage


@pytest.mark.slow
def test_a_sweep_that_listed_an_idle_activation_continues(tmp_path, monkeypatch):
    keywords = base_settings("local", activation=["relu", "tanh"], output_dir=tmp_path, verbose=False)
    with monkeypatch.context() as patch:
        patch.setattr(usage, "_applies_activation", lambda model: True)
        before = ddjax.sweep(**keywords)
    assert ddjax.sweep(**keywords).equals(before)
    assert len(json.loads((tmp_path / "sweep.json").read_text("utf-8"))["cells"]) == 2
