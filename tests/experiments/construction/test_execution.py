"""Processes, accelerators and flags of XLA, without a cluster."""

import os
import sys
import types
import warnings
from pathlib import Path

import jax
import pytest
from jax._src.clusters import ClusterEnv
from testlib.records import plain_record

import ddjax
from ddjax.errors import InputError
from ddjax.experiments.construction import execution
from ddjax.settings.record import Record

SLURM = {
    "SLURM_JOB_ID": "7",
    "SLURM_STEP_NODELIST": "node[1-2]",
    "SLURM_NTASKS": "2",
    "SLURM_PROCID": "0",
    "SLURM_LOCALID": "0",
    "SLURM_NODEID": "0",
    "SLURM_GPUS_ON_NODE": "4",
}


@pytest.fixture
def visible(monkeypatch):
    """Join the processes of a job that the environment describes; returns the GPUs to which JAX confines itself."""

    def join(environment, address="auto"):
        for name, value in environment.items():
            monkeypatch.setenv(name, value)
        chosen = []

        def initialize(address=None, processes=None, process=None, local_device_ids=None):
            arguments = address, processes, process, local_device_ids
            chosen.extend(ClusterEnv.auto_detect_unset_distributed_params(*arguments, "slurm", 1))

        monkeypatch.setattr(jax.distributed, "initialize", initialize)
        monkeypatch.setattr(jax.config, "update", lambda name, value: None)
        execution._init_distributed(address, 2, 0, lambda note: print(note, file=sys.stderr), True)
        assert chosen[1:3] == [2, 0]  # processes, and the number of this one
        return chosen[3]

    return join


@pytest.mark.parametrize("address", ["auto", "localhost:1234"])
def test_one_process_per_node_uses_all_gpus(visible, capsys, address):
    assert visible(SLURM | {"SLURM_STEP_TASKS_PER_NODE": "1(x2)"}, address) == []  # no restriction
    assert capsys.readouterr().err == ""


@pytest.mark.parametrize("binding", [{"SLURM_GPUS_PER_TASK": "2"}, {"CUDA_VISIBLE_DEVICES": "0"}])
def test_a_process_that_sees_only_its_own_gpus_uses_them(visible, binding):
    assert visible(SLURM | {"SLURM_STEP_TASKS_PER_NODE": "2", "SLURM_LOCALID": "1"} | binding) == []


def test_the_hosts_of_a_pod_that_cannot_save_are_refused(tmp_path, monkeypatch):
    monkeypatch.setattr(jax, "process_count", lambda: 2)
    monkeypatch.setattr(execution, "_disable_compilation_cache", lambda: None)
    with pytest.raises(InputError, match="give coordinator_address='auto' on every host"):
        ddjax.train(output_dir=tmp_path)


def test_several_processes_per_node_use_one_gpu_each(visible, capsys):
    assert visible(SLURM | {"SLURM_STEP_TASKS_PER_NODE": "2"}) == [0]
    assert "2 GPUs of this node will stay idle" in capsys.readouterr().err


@pytest.mark.parametrize(("text", "node", "count"), [("1(x2)", 1, 1), ("2(x3),1", 2, 2), ("2(x3),1", 3, 1), ("", 0, 0)])
def test_slurm_says_how_many_processes_a_node_has(monkeypatch, text, node, count):
    monkeypatch.setenv("SLURM_STEP_TASKS_PER_NODE", text)
    monkeypatch.setenv("SLURM_NODEID", str(node))
    assert execution._processes_here() == count


def test_a_stored_program_that_is_half_written_is_compiled_again_without_a_word():
    """Another process may be writing it, or was killed while it did."""

    def compiled():
        def half_written(x):
            return 3 * x + 1

        return jax.jit(half_written)

    name = "jax_persistent_cache_min_compile_time_secs"
    former = getattr(jax.config, name)
    jax.config.update(name, 0.0)
    cache, pattern = Path(os.environ["JAX_COMPILATION_CACHE_DIR"]), "jit_half_written-*-cache"
    for earlier in cache.glob(pattern):
        earlier.unlink()
    try:
        with warnings.catch_warnings(record=True) as said:
            warnings.simplefilter("always")
            compiled()(1.0)
            (program,) = cache.glob(pattern)
            program.write_bytes(program.read_bytes()[:9])
            assert compiled()(1.0) == 4
            assert len(said) == 1  # from JAX
            execution._enable_compilation_cache()
            assert compiled()(1.0) == 4
            assert len(said) == 1
    finally:
        jax.config.update(name, former)


def test_a_given_timeout_stays_and_unknown_flags_are_left_out(monkeypatch):
    """XLA ends the process if a flag is unknown."""
    monkeypatch.setenv("XLA_FLAGS", "--xla_cpu_collective_timeout_seconds=5")
    with execution._extend_collective_timeout():
        assert os.environ["XLA_FLAGS"].split() == [
            "--xla_cpu_collective_timeout_seconds=5",
            "--xla_cpu_collective_call_terminate_timeout_seconds=3600",
            "--xla_gpu_nccl_termination_timeout_seconds=3600",
        ]
    assert os.environ["XLA_FLAGS"] == "--xla_cpu_collective_timeout_seconds=5"
    assert not execution._has_flag("xla_cpu_collective_patience")


TIMEOUTS = """
import os
import sys
from jax.extend.backend import get_compile_options
from ddjax.experiments.construction.execution import configure_jax
from ddjax.settings.record import Record

os.environ.pop("XLA_FLAGS")
if "configured" in sys.argv:
    configure_jax(Record(), own_process=False)
options = get_compile_options(1, 1).SerializeAsString()
print(os.environ.get("XLA_FLAGS"), options.count(bytes([128 + 3600 % 128, 3600 // 128])))  # 3,600 as a varint
"""


@pytest.mark.second_tier("integration")
@pytest.mark.slow
def test_cores_wait_an_hour_for_each_other_but_the_environment_keeps_no_flag(launch):
    plain, configured = (launch([sys.executable, "-c", TIMEOUTS, mode]) for mode in ("plain", "configured"))
    by_default = int(plain.communicate()[0].split()[1])
    output, errors = configured.communicate()
    assert output.split() == ["None", str(by_default + 3)], errors


@pytest.mark.parametrize("precision", ["tf32", "bfloat16"])
def test_low_precisions_need_ampere(precision, monkeypatch):
    gpu = types.SimpleNamespace(device_kind="Tesla T4", compute_capability="7.5")
    monkeypatch.setattr(jax, "default_backend", lambda: "gpu")
    monkeypatch.setattr(jax, "local_devices", lambda: [gpu])
    execution.check_backend(Record())
    with pytest.raises(InputError, match=r"but Tesla T4 has 7\.5; use --precision=float32"):
        execution.check_backend(plain_record(precision=precision))
    for gpu.compute_capability in ("8.0", "12.0", "gfx90a"):
        execution.check_backend(plain_record(precision=precision))


def test_a_cpu_has_no_cuda_graphs():
    with pytest.raises(InputError, match="--cuda_graph is only for GPUs"):
        execution.check_backend(plain_record(cuda_graph=True))
