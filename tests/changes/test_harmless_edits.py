"""The traced round decides about a user's algorithm, and a built-in component counts by its call."""

import dataclasses

import numpy as np
import pytest

import ddjax
from ddjax.backend.hashing.identity import identify
from ddjax.mixing import COMPRESSORS, compression

SMALL = {"models": "linear", "devices": 4, "eval_every": 1, "host_devices": 1, "verbose": False}
SOURCE = '''
import ddjax

@ddjax.protocol
def mine(state, net, sharpen=False):
    """Distill the mean."""
    net.train()
    mean = net.average(net.predict())
    if sharpen:
        mean = mean**1
    net.distill(mean)
'''
HARMLESS = SOURCE.replace("the mean", "it").replace(
    "net.average(net.predict())", "net.predict(); mean = net.average(mean)"
)


def define(source):
    namespace = {"__name__": "__main__"}
    exec(compile(source, "<cell>", "exec"), namespace)
    return {"algorithm": namespace["mine"]}


@pytest.mark.second_tier("integration")
@pytest.mark.parametrize("is_included", [False, True])
def test_a_run_resumes_exactly_if_its_round_is_the_same(tmp_path, is_included):
    def train(source, **settings):
        (tmp_path / "mine.py").write_text(source, "utf-8")
        choice = {"include": tmp_path / "mine.py", "algorithm": "mine"} if is_included else define(source)
        return ddjax.train(**SMALL, **choice, **settings, output_dir=tmp_path / "run", checkpoint_every=1)

    train(SOURCE, rounds=1)
    assert len(train(HARMLESS, rounds=2, resume=True).metrics) == 3
    with pytest.raises(ddjax.InputError, match="has changed since the run began"):
        train(HARMLESS.replace("distill(mean)", "distill(mean, epochs=2)"), rounds=3, resume=True)


@pytest.mark.second_tier("integration")
@pytest.mark.slow
def test_a_sweep_notices_an_edit_of_a_branch_that_only_some_runs_take(tmp_path):
    def sweep(source, seeds):
        return ddjax.sweep(**SMALL, **define(source), sharpen=[False, True], rounds=1, seeds=seeds, output_dir=tmp_path)

    sweep(SOURCE.replace("mean**1", "mean"), 1)
    sweep(HARMLESS.replace("mean**1", "mean"), 2)
    assert len([*tmp_path.glob("cells/*")]) == 4
    with pytest.raises(ddjax.InputError, match="has changed"):
        sweep(HARMLESS.replace("mean**1", "mean**2"), 3)


def test_a_component_counts_by_its_call_and_by_the_fields_that_a_copy_replaces():
    def build(part=0.1):
        return ddjax.choco(compression.top_k(part), step_size=0.5)

    identity = identify(build())
    assert identity.parts.keys() == {"object", "ddjax.choco.compressor", "ddjax.choco.step_size", "ddjax.top_k.part"}
    assert identity == identify(ddjax.choco(compression.top_k(part=0.1), 0.5))
    changed = build(0.2), build()._replace(fewest=2), build()._replace(mix=lambda *arguments: None)
    assert len({identity.digest, *(identify(mixer).digest for mixer in changed)}) == 4


@pytest.mark.second_tier("integration")
def test_a_further_call_uses_a_replaced_default_component():
    settings = SMALL | {"algorithm": "choco", "rounds": 1}
    ddjax.train(**settings)
    with COMPRESSORS.lend(dataclasses.replace(COMPRESSORS["top_k"], build=lambda part: compression.sign())):
        replaced = ddjax.train(**settings).summary["bytes_sent_total"]
    assert replaced == 4 * 2 * (np.ceil(650 / 8) + 4)
