"""Stored work does not continue after an edit that changes one of its columns."""

import pytest

import ddjax

SMALL = {"models": "linear", "devices": 3, "rounds": 2, "eval_every": 2, "host_devices": 1, "verbose": False}
ENSEMBLE = """
@ddjax.protocol(reference="devices", server_model="linear", predicts="server")
def ensemble(state, net):
    net.train()
    models, _ = net.gather(net.devices[0].params)
    received = [net.devices[0]._replace(params=jax.tree.map(lambda x: x[0], models))]
    net.distill(net.predict(devices=received).mean(0), server=True)
SETTINGS = dict(algorithm=ensemble)
"""
RULE = """
@ddjax.consensus_rule
def idle(s, net):
    net.predict()
    net.train(net.mix(net.predict()))
SETTINGS = dict(consensus=idle, clock="phones")
"""
PROTOCOL = """
@ddjax.protocol
def idle(state, net):
    net.train()
    net.predict()
    net.distill(net.average(net.predict()))
SETTINGS = dict(algorithm=idle, clock="phones")
"""
CALLBACKS = """
class Error(ddjax.Callback):
    def on_evaluation(self, run):
        run.rows[-1]["error"] = 1 * (1 - run.rows[-1]["accuracy_mean"])
class Logger(ddjax.Callback):
    def on_evaluation(self, run):
        print("after round", run.rows[-1]["round"])
SETTINGS = dict(algorithm="local", callbacks=[Logger(), Error()])
"""


def load(source, *edits):
    for old, new in edits:
        assert old in source
        source = source.replace(old, new)
    namespace = {"__name__": "__main__"}
    exec(compile(f"import ddjax, jax\n{source}", "<cell>", "exec"), namespace)
    return SMALL | namespace["SETTINGS"]


@pytest.mark.second_tier("integration")
@pytest.mark.parametrize(
    ("source", "edits"),
    [
        (ENSEMBLE, [('reference="devices"', 'reference="server"')]),
        (RULE, [("    net.predict()\n", "")]),
        (PROTOCOL, [("    net.predict()\n", "")]),
        (CALLBACKS, [("1 * (", "100 * (")]),
        (CALLBACKS, [("1 * (", "100 * ("), ("Error", "Percent")]),
    ],
    ids=["holder of the reference set", "stage of a rule", "stage of a protocol", "callback", "renamed callback"],
)
def test_a_sweep_does_not_grow_after_the_edit(source, edits, tmp_path):
    ddjax.sweep(**load(source), seeds=1, output_dir=tmp_path)
    with pytest.raises(ddjax.InputError, match="changed since"):
        ddjax.sweep(**load(source, *edits), seeds=2, output_dir=tmp_path)


def test_a_run_resumes_with_another_logger_but_not_with_another_writer(tmp_path):
    ddjax.train(**load(CALLBACKS), checkpoint_every=2, output_dir=tmp_path)
    longer = {"checkpoint_every": 2, "output_dir": tmp_path, "resume": True}
    run = ddjax.train(**load(CALLBACKS, ("after round", "round")) | longer | {"rounds": 4})
    assert (run.metrics["error"] + run.metrics["accuracy_mean"]).tolist() == pytest.approx([1, 1, 1])
    with pytest.raises(ddjax.InputError, match=r"the callback Error.* has changed since the run began"):
        ddjax.train(**load(CALLBACKS, ("1 * (", "100 * (")) | longer | {"rounds": 6})
