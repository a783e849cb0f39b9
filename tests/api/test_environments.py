"""ddjax respects the packages, the options of JAX and the containers that a user already has."""

import collections
import logging
import os
import sys
import tomllib
import warnings
from pathlib import Path

import jax
import jax.numpy as jnp
import jaxlib
import numpy as np
import optax
import pandas as pd
import pytest
from packaging.requirements import Requirement
from testlib import small
from testlib.tiny_runs import base_settings

import ddjax
from ddjax.api.translation import read_keywords
from ddjax.backend.unstable import TESTED_VERSIONS
from ddjax.experiments import Settings, build
from ddjax.experiments.construction.execution import configure_jax
from ddjax.registry import bound_objects
from ddjax.reports.figures.figure_style import Figure, default_style
from ddjax.reports.figures.line_figure import figure_bytes
from ddjax.settings.record import Record

ROOT = Path(__file__).parents[2]


@pytest.mark.parametrize("cuda", [12, 13])
@pytest.mark.parametrize("version", ["0.99.1", jaxlib.__version__, f"{jaxlib.__version__}+cluster"])
def test_a_cuda_plugin_of_another_version_is_named_with_its_remedy(cuda, version, tmp_path, monkeypatch):
    folder = tmp_path / f"jax_cuda{cuda}_plugin-{version}.dist-info"
    folder.mkdir()
    (folder / "METADATA").write_text(
        f"Metadata-Version: 2.1\nName: jax-cuda{cuda}-plugin\nVersion: {version}\n", "utf-8"
    )
    monkeypatch.syspath_prepend(tmp_path)
    messages = []
    configure_jax(Record(), messages.append, own_process=False)
    remedies = [message.partition("run: ")[2] for message in messages]
    assert remedies == ([f"pip install jax-cuda{cuda}-plugin=={jaxlib.__version__}"] if version == "0.99.1" else [])


def test_pip_installs_no_jax_after_the_last_tested_one():
    lines = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]["dependencies"]
    (accepted,) = (item.specifier for item in map(Requirement, lines) if item.name == "jax")
    assert [*accepted.filter([*TESTED_VERSIONS, "0.12.1", "0.12.3", "0.13.0"])] == [*TESTED_VERSIONS]


@pytest.mark.second_tier("integration")
def test_a_flax_that_cannot_be_imported_gives_one_line_with_a_remedy(tmp_path, launch):
    (tmp_path / "flax.py").write_text("from jax._src.tree_util import removed", "utf-8")
    environment = os.environ | {"PYTHONPATH": os.pathsep.join([str(tmp_path), str(ROOT)])}
    process = launch([sys.executable, str(ROOT / "scripts/train.py")], env=environment)
    (line,) = process.communicate()[1].splitlines()
    assert process.returncode == 2
    assert "cannot import name 'removed'" in line
    assert line.endswith(f'pip install --upgrade flax "jax<={TESTED_VERSIONS[-1]}"')


FLAG_FILE = """
import os, jax
from ddjax.experiments import Settings
from ddjax.experiments.construction.execution import configure_jax
from ddjax.settings.record import Record
configure_jax(Record(), own_process=False)
print(os.environ["XLA_FLAGS"], jax.device_count())
"""


@pytest.mark.second_tier("integration")
def test_xla_flags_may_name_a_file(tmp_path, launch):
    flags = "# a comment\n--xla_cpu_enable_fast_math=false  # another\n--xla_force_host_platform_device_count=7\n"
    (tmp_path / "xla.flags").write_text(flags, "utf-8")
    environment = {name: value for name, value in os.environ.items() if name != "JAX_NUM_CPU_DEVICES"}
    process = launch([sys.executable, "-c", FLAG_FILE], cwd=tmp_path, env=environment | {"XLA_FLAGS": "xla.flags"})
    output, errors = process.communicate()
    assert output.split() == ["xla.flags", "7"], errors


def test_a_missing_file_of_xla_flags_is_refused(monkeypatch):
    monkeypatch.setenv("XLA_FLAGS", "xla_dump_to=folder")
    with pytest.raises(ddjax.InputError, match="XLA_FLAGS='xla_dump_to=folder' is neither flags nor a readable file"):
        configure_jax(Record(), own_process=False)


@pytest.fixture
def strict_ranks():
    jax.config.update("jax_numpy_rank_promotion", "raise")
    yield
    jax.config.update("jax_numpy_rank_promotion", "allow")


@pytest.mark.second_tier("integration")
def test_training_works_if_rank_promotion_raises(request):
    settings = base_settings("distillation", consensus="tracking", verbose=False)
    expected = ddjax.train(**settings).summary["loss"]
    request.getfixturevalue("strict_ranks")
    assert ddjax.train(**settings).summary["loss"] == expected
    assert jax.numpy_rank_promotion.value == "raise"
    algorithm = small.make_distillation(small.make_learners(), "tracking")
    ddjax.run(algorithm, small.small_problem(), key=jax.random.key(0), rounds=2, eval_every=2)


def make_users_code(setting, combine):
    """Return a value of the setting whose code calls `combine` with an array of several axes."""

    def method(s, net, step_size):
        gradient = net.average(net.compress(net.grad(s.x), "top_k:0.5"))
        return {"x": combine(net.prox(net.mix(s.x) - step_size * gradient, step_size))}

    def rule(s, net):
        net.train(combine(net.mix(net.predict())))

    return {
        "models": (lambda key, x: jnp.zeros((16, 3)), lambda w, x: combine(x.reshape(-1, 16) @ w)),
        "loss": lambda outputs, y: ddjax.learning.losses.softmax_cross_entropy(combine(outputs), y),
        "metrics": {"largest": lambda outputs, y: combine(outputs).max(1)},
        "optimizer": optax.stateless_with_tree_map(lambda gradient, _: -0.1 * combine(gradient)),
        "algorithm": ddjax.method(method),
        "consensus": ddjax.consensus_rule(rule),
    }[setting]


@pytest.mark.usefixtures("strict_ranks")
@pytest.mark.parametrize("setting", ["models", "loss", "metrics", "optimizer", "algorithm", "consensus"])
def test_a_users_function_keeps_the_check_of_ranks(setting):
    def build_with(combine):
        settings = base_settings("distillation" if setting == "consensus" else "dsgd", learning_rate=None)
        with warnings.catch_warnings(action="ignore"):
            build(Settings(**settings | {setting: make_users_code(setting, combine)}))

    build_with(lambda x: x * jnp.ones(x.shape))
    with pytest.raises(ddjax.InputError, match="could not be broadcast"):
        build_with(lambda x: x * jnp.ones(x.shape[-1]))


SEQUENCES = [collections.UserList, collections.deque, pd.Series, pd.Index, np.array]


@pytest.mark.parametrize("kind", [*SEQUENCES, lambda values: pd.Series(values).unique(), pd.Categorical])
def test_a_sweep_takes_the_sequences_of_other_libraries(kind):
    lists = {"devices": [4, 6], "algorithm": ["dsgd", "local"], "momentum": [0.5, 0.9], "dataset": ["digits", "iris"]}
    converted = {name: kind(values) for name, values in lists.items()}
    assert read_keywords(converted, sweeping=True).values == read_keywords(lists, sweeping=True).values
    grids = (read_keywords({"grid": collections.UserList([grid])}, sweeping=True).grids for grid in (converted, lists))
    assert next(grids) == next(grids)


@pytest.mark.parametrize("kind", SEQUENCES)
def test_a_sequence_of_texts_stays_one_reference_set(kind):
    (spec,) = read_keywords({"reference_dataset": kind(["a text", "another"])}, True).values["reference_dataset"]
    assert len(bound_objects(spec)) == 1


@pytest.mark.parametrize("kind", [list, tuple, *SEQUENCES])
def test_a_list_of_seeds_is_refused_with_the_right_keyword(kind):
    with pytest.raises(ddjax.InputError, match=r"seeds takes the number of seeds; .* seed=\[0, 1\]$"):
        ddjax.sweep(seeds=kind([0, 1]))


def test_a_pdf_logs_nothing_in_a_script_that_shows_infos(caplog):
    with caplog.at_level(logging.INFO), default_style(), warnings.catch_warnings(action="ignore"):
        figure = Figure()
        figure.text(0, 0, "text")
        assert figure_bytes(figure, format="pdf").startswith(b"%PDF")
    assert caplog.records == []
