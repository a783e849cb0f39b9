"""Stored work is refused after a change of an absl flag that untraced code reads, but not of another flag."""

import importlib
from functools import partial

import pytest
from absl import flags

import ddjax
from ddjax.backend.hashing.read_flags import find_read_flags
from ddjax.experiments import build
from ddjax.storage.changes.traces import trace_users_code

SMALL = {"dataset": "synthetic_classification", "models": "linear", "devices": 2, "rounds": 2}


@pytest.fixture(autouse=True)
def scale(monkeypatch):
    values = flags.FlagValues()
    monkeypatch.setattr(flags, "FLAGS", values)
    values.mark_as_parsed()
    flags.DEFINE_integer("job_id", 1, "No code reads it.", flag_values=values)
    return flags.DEFINE_float("scale", 1.0, "A factor.", flag_values=values)


def read_scale(job_id=None):
    return flags.FLAGS.scale


def import_and_read():
    from absl.flags import FLAGS

    return FLAGS["scale"].value


def test_each_way_to_read_a_flag_is_found(scale):
    options = flags.FLAGS

    def pick(values):
        return values.scale

    readers = [read_scale, import_and_read, lambda: 2 * read_scale(), lambda: scale.value, lambda: options.scale]
    readers += [lambda: pick(flags.FLAGS), lambda name="scale": getattr(flags.FLAGS, name), partial(pick, options)]
    assert [[*find_read_flags(reader).digests] for reader in readers] == [["scale"]] * len(readers)
    assert find_read_flags(pick) == ({}, True)
    assert [find_read_flags(reader).is_complete for reader in readers] == [True] * 5 + [False] * 3


@pytest.mark.second_tier("integration")
@pytest.mark.usefixtures("sketched")
@pytest.mark.parametrize("execute", [ddjax.sweep, partial(ddjax.train, resume=True)], ids=["sweep", "run"])
def test_only_a_flag_that_an_algorithm_reads_stops_stored_work(tmp_path, execute):
    @ddjax.method
    def scaled(s, net, step_size):
        return {"x": net.mix(s.x - read_scale() * step_size * net.grad(s.x))}

    repeat = partial(execute, **SMALL, algorithm=scaled, output_dir=tmp_path, verbose=False)
    repeat()
    flags.FLAGS.job_id = 2
    repeat()
    flags.FLAGS.scale = 0.5
    with pytest.raises(ddjax.InputError, match="the flag --scale, which your code reads, has changed"):
        repeat()


@pytest.mark.second_tier("integration")
def test_the_flags_of_an_included_pytorch_model_are_recorded(tmp_path):
    pytest.importorskip("torch")
    (tmp_path / "scaled.py").write_text(
        "import torch\nfrom absl import flags\nFLAGS = flags.FLAGS\n"
        "class Scaled(torch.nn.Module):\n"
        "    def __init__(self): super().__init__(); self.layer = torch.nn.Linear(64, 10)\n"
        "    def forward(self, x): return FLAGS.scale * self.layer(x.flatten(1))\n"
        "def main(): print(FLAGS.job_id)\n",
        "utf-8",
    )
    experiment = build(include=[str(tmp_path / "scaled.py")], models="Scaled", algorithm="local", devices=2)
    assert [*trace_users_code(experiment)["flags"]] == ["scale"]


def test_of_a_module_that_a_function_imports_only_the_members_that_it_uses_count(tmp_path, monkeypatch, scale):
    (tmp_path / "lab_flags.py").write_text(
        "from absl import flags\ndef damp(): return 0.5\ndef name_log(): return flags.FLAGS.job_id\n", "utf-8"
    )
    monkeypatch.syspath_prepend(tmp_path)
    importlib.import_module("lab_flags").SCALE = scale

    def read_holder():
        from lab_flags import SCALE, damp

        return SCALE.value * damp()

    def read_job():
        import lab_flags

        return lab_flags.name_log()

    assert [*find_read_flags(read_holder).digests] == ["scale"]
    assert [*find_read_flags(read_job).digests] == ["job_id"]


@pytest.mark.second_tier("integration")
@pytest.mark.slow
@pytest.mark.usefixtures("sketched")
def test_the_round_shows_a_flag_whose_name_is_composed(tmp_path):
    parts = "sc", "ale"

    def make_method():
        @ddjax.method
        def composed(s, net, step_size):
            return {"x": net.mix(s.x - flags.FLAGS["".join(parts)].value * step_size * net.grad(s.x))}

        return composed

    for _ in "new", "stored":
        ddjax.sweep(**SMALL, algorithm=make_method(), output_dir=tmp_path, verbose=False)
    flags.FLAGS.scale *= 2
    with pytest.raises(ddjax.InputError, match="a round computes something else"):
        ddjax.sweep(**SMALL, algorithm=make_method(), output_dir=tmp_path, verbose=False)
