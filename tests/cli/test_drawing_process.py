"""The process in which `ddjax train` draws. It can be forked only before JAX starts, so its tests start Python."""

import signal
import sys

import pytest

from ddjax.backend import host
from ddjax.cli.drawing_process import start_drawing_process
from ddjax.experiments.figures import run_figures

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="ddjax forks only on Linux")]

TWO_CORES = """
import logging, os, signal, sys
from functools import partial
from pathlib import Path
from ddjax.backend import host, unstable
from ddjax.cli import train
from ddjax.cli.drawing_process import start_drawing_process
from ddjax.experiments import training
host.available_cores = lambda: 2
"""


@pytest.fixture
def run_program(launch, tmp_path):
    def run(program):
        process = launch([sys.executable, "-c", TWO_CORES + program], cwd=tmp_path, start_new_session=True)
        out, error = process.communicate(timeout=300)  # which also waits for the forks, because they hold the pipes
        return process.returncode, out, error

    return run


def test_command_draws_the_same_pictures_in_forks_that_do_not_start_jax(run_program, tmp_path):
    """A fork that started JAX would take memory on the GPUs of the run."""
    code, out, error = run_program("""
draw = training._draw_figure
def draw_and_tell(figure):
    draw(figure)
    os.write(1, f"JAX runs: {unstable.backends_are_initialized()}\\n".encode())
training._draw_figure = draw_and_tell
sys.exit(train.main(["train", "--devices=4", "--rounds=4", "--models=linear", "--metrics=confusion", "--output_dir=a"]))
""")
    assert code == 0, error
    assert [line for line in out.splitlines() if line.startswith("JAX runs")] == ["JAX runs: False"] * 4
    run_figures.plot(tmp_path / "learning_curves.png", [tmp_path / "a"])
    run_figures.plot_network(tmp_path / "network.png", tmp_path / "a")
    run_figures.plot_partition(tmp_path / "partition.png", tmp_path / "a")
    for name in "learning_curves.png", "network.png", "partition.png":
        assert (tmp_path / name).read_bytes() == (tmp_path / "a" / name).read_bytes()


def test_forks_survive_a_signal_fail_quietly_and_end_with_a_killed_run(run_program, tmp_path):
    outcome = run_program("""
with start_drawing_process() as draw:
    print(draw([partial(signal.raise_signal, signal.SIGTERM), Path("first").touch]))
with start_drawing_process() as draw:
    print(draw([partial(divmod, 1, 0), Path("second").touch]), flush=True)
with start_drawing_process() as draw:
    print(draw([partial(logging.getLogger("figures").warning, "no font")]), flush=True)
with start_drawing_process():
    signal.raise_signal(signal.SIGKILL)
""")
    assert outcome == (-signal.SIGKILL, "True\nFalse\nFalse\n", "")
    assert sorted(path.name for path in tmp_path.iterdir()) == ["first", "second"]


@pytest.mark.usefixtures("problem")  # which starts JAX
def test_nothing_is_forked_beside_jax(tmp_path, monkeypatch):
    monkeypatch.setattr(host, "available_cores", lambda: 2)
    with start_drawing_process() as draw:
        assert not draw([(tmp_path / "drawn").touch])
    assert not (tmp_path / "drawn").exists()
