"""ddjax leaves the user's process as it was. Each test needs a fresh process."""

import json
import os
import shutil
import sys
from pathlib import Path

import optax
import pytest

from ddjax.backend.hashing.libraries import is_library_file
from ddjax.backend.mistakes import is_users_file

INTEGRATION = pytest.mark.second_tier("integration")
TINY = {"algorithm": "local", "models": "linear", "devices": 2, "rounds": 2, "host_devices": 1}


def run_python(launch, folder, *arguments, **variables):
    environment = {name: value for name, value in os.environ.items() if not name.startswith("JAX_")}
    environment |= {"JAX_PLATFORMS": "cpu", "XDG_CACHE_HOME": str(folder / "cache")} | variables
    process = launch([sys.executable, *arguments], cwd=folder, env=environment)
    output, errors = process.communicate()
    assert process.returncode == 0, errors
    return output.splitlines()[-1]


@pytest.mark.second_tier("integration")
@pytest.mark.slow
def test_calls_change_only_what_the_manual_names(launch, tmp_path):
    script = shutil.copy(Path(__file__).parents[1] / "testlib/process_state.py", tmp_path)
    assert json.loads(run_python(launch, tmp_path, script)) == ["jax_num_cpu_devices"]


JOBLIB = f"""
import ddjax, joblib, numpy as np, optax
from flax import nnx

class Net(nnx.Module):
    def __init__(self, rngs):
        self.hidden = nnx.Linear(64, WIDTH, rngs=rngs)
        self.output = nnx.Linear(WIDTH, 10, rngs=rngs)

    def __call__(self, x):
        return self.output(self.hidden(x.reshape(-1, 64)))

class Loss:
    def __call__(self, logits, labels):
        return WIDTH * optax.softmax_cross_entropy_with_integer_labels(logits, labels)

methods = Net.__init__, Loss.__call__
widths = []
for WIDTH in 2, 3:
    call = joblib.delayed(ddjax.train)(**{TINY} | dict(models=Net, loss=Loss(), verbose=False))
    (run,) = joblib.Parallel(2)([call])
    widths.append(run.variables(0)["hidden"]["kernel"].shape[1])
    run.predict(np.zeros((1, 8, 8), "float32"))
print(widths, methods == (Net.__init__, Loss.__call__))
"""


@INTEGRATION
def test_a_run_from_joblib_leaves_the_classes_of_the_script_alone(launch, tmp_path):
    assert run_python(launch, tmp_path, "-c", JOBLIB) == "[2, 3] True"


FORKS = """
import multiprocessing, time
from ddjax.api.terminal import signals

signals._PATIENCE = 0.1
with signals.handle_signals("command", ends=True):
    ended, kept = (multiprocessing.get_context("fork").Pool(1) for _ in range(2))
    ended.apply_async(time.sleep, [60])
    time.sleep(0.5)
    ended.terminate()  # which sends SIGTERM to its worker
    time.sleep(0.5)
print("done")
"""


@pytest.mark.second_tier("integration")
@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="forking is safe only on Linux")
def test_a_command_ends_beside_forked_workers_and_not_by_their_signals(launch, tmp_path):
    assert run_python(launch, tmp_path, "-c", FORKS) == "done"


def test_an_installed_package_is_no_code_of_the_user_in_any_folder(tmp_path):
    (tmp_path / "tool-1.0.dist-info").mkdir()
    (tmp_path / "tool-1.0.dist-info/RECORD").write_text("tool/inner/a.py,sha256=0,1\nsingle.py,,\n", "utf-8")
    for name, is_installed in {"tool/inner/a.py": True, "single.py": True, "mine.py": False, "own/a.py": False}.items():
        path = str(tmp_path / name)
        assert (is_library_file(path), is_users_file(path)) == (is_installed, not is_installed)


@INTEGRATION
def test_a_users_model_trains_with_jax_outside_site_packages(launch, tmp_path):
    (tmp_path / "modules").mkdir()
    for name in "jax", "flax", "optax":
        (tmp_path / "modules" / name).symlink_to(Path(optax.__file__).parents[1] / name)
    program = JOBLIB.partition("methods =")[0] + f"WIDTH = 2; ddjax.train(**{TINY} | dict(models=Net, output_dir='a'))"
    program += "; print(nnx.__file__)"
    assert "modules" in run_python(launch, tmp_path, "-c", program, PYTHONPATH=str(tmp_path / "modules"))
