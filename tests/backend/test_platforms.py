"""Imitations of Windows, of a TPU and of a notebook."""

import asyncio
import os
import subprocess
import sys
from unittest import mock

import jax
import pytest

from ddjax.cli.flags import parse_command_line
from ddjax.studies.running import plan_study, prepare_study
from ddjax.studies.settings import study_fields
from ddjax.sweeps import cluster
from ddjax.sweeps.reporter import Reporter

WITHOUT_UNIX = """
import os, signal, sys
import asyncio, filelock, psutil  # which have their own code for Windows
for name in ("sysconf", "geteuid", "sched_getaffinity", "SIGHUP", "SIGUSR1"):
    vars(signal if name.isupper() else os).pop(name, None)
os.process_cpu_count = os.cpu_count
sys.modules.update(dict.fromkeys(("resource", "fcntl", "grp", "pwd")))
import ddjax, ddjax.cli.benchmark
ddjax.train(algorithm="local", models="linear", devices=2, rounds=1)
ddjax.convergence(algorithm="fedavg", dataset="quadratic", learning_rate=0.5, rounds=50, target_error=1e-6)
"""


@pytest.mark.second_tier("integration")
def test_a_run_and_a_study_need_neither_unix_nor_unicode():
    environment = os.environ | {"PYTHONIOENCODING": "cp1252"}
    done = subprocess.run([sys.executable, "-c", WITHOUT_UNIX], env=environment, capture_output=True, timeout=600)
    assert done.returncode == 0, done.stderr.decode("cp1252")
    assert rb"\u03b6" in done.stdout


@pytest.mark.parametrize(("backend", "precision"), [("gpu", "float64"), ("tpu", "float32")])
def test_a_study_takes_the_precision_that_its_backend_supports(monkeypatch, tmp_path, backend, precision):
    monkeypatch.setattr(jax, "default_backend", lambda: backend)
    request = parse_command_line(study_fields(), ["", "--algorithm=dsgd", "--target_error=1e-3"])
    (run,) = plan_study(prepare_study(request, tmp_path, Reporter()), print)
    assert run.settings.precision == precision


def test_a_scheduler_is_asked_from_a_running_event_loop():
    pytest.importorskip("distributed")

    async def cell():
        cluster._probe_scheduler("127.0.0.1:1")

    with mock.patch("distributed.core.rpc") as rpc:
        identity = rpc.return_value.__aenter__.return_value.identity = mock.AsyncMock(
            return_value={"type": "Scheduler"}
        )
        asyncio.run(cell())
    identity.assert_awaited_once()
