"""The recipes of docs/clusters.md on a real Slurm and an emulated bucket, which `.ci/with_cluster` starts."""

import os
import re
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

import fsspec
import pandas as pd
import pytest
from testlib.commands import rows
from testlib.manual import ROOT, blocks, file_name

import ddjax
from ddjax.backend.remote import Remote

pytestmark = [
    pytest.mark.second_tier("cluster"),
    pytest.mark.skipif("DDJAX_TEST_CLUSTER" not in os.environ, reason="it needs the cluster of .ci/with_cluster"),
]
_, GPUS, ARRAY, STATUS, LONG_RUN, _, POD = blocks(ROOT / "docs/clusters.md", "bash")
# While the file `slow` exists, a run takes minutes, and leaves a file that names its process.
SLOW = """
import os, pathlib, time
from ddjax.simulation import runner

def adapt_pace(rounds, seconds, block):
    if not os.path.exists("slow"):
        return 100
    job = os.environ.get("SLURM_ARRAY_TASK_ID", "0") + "." + os.environ.get("SLURM_RESTART_COUNT", "0")
    pathlib.Path(f"training.{job}.{os.getpid()}").touch()
    time.sleep(0.5)
    return 1

runner.adapt_pace = adapt_pace
"""
RUN = "--dataset=synthetic_classification --models=linear --rounds=400 --eval_every=100 --host_devices=1"
RUN += " --include=slow.py"
SWEEP = f"{RUN} --devices=8,16 --seeds=2 --trial_seeds=1 --validation_examples=100 --select_megabytes=inf"


def shell(command):
    done = subprocess.run(command, shell=True, capture_output=True, text=True, timeout=600, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()


def read_logs():
    return "".join(path.read_text("utf-8") for path in sorted(Path().glob("slurm-*.out")))


def wait_for(condition):
    deadline = time.monotonic() + 300
    while not (result := condition()):
        assert time.monotonic() < deadline, shell("squeue") + read_logs()
        time.sleep(0.3)
    return result


def wait_for_training(task, restart):
    """The process of a task, once it has trained a round."""
    return int(wait_for(lambda: [*Path().glob(f"training.{task}.{restart}.*")])[0].suffix[1:])


def submit(script, options=""):
    Path("job.sh").write_text(script, "utf-8")
    return shell(f"sbatch --parsable --open-mode=append {options} job.sh")


def wait_for_jobs():
    wait_for(lambda: not shell("squeue --noheader"))


@pytest.fixture(scope="module", autouse=True)
def _folder(tmp_path_factory):
    """A current folder with the manual's absl script, and with a small version of its flag file."""
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(tmp_path_factory.mktemp("jobs"))
        disk = Path(os.environ["DDJAX_TEST_CLUSTER"], "local")  # another one on each node
        patch.setenv("TMPDIR", str(disk / "tmp"))
        patch.setenv("XDG_CACHE_HOME", str(disk / "cache"))
        patch.delenv("JAX_COMPILATION_CACHE_DIR", raising=False)
        patch.setenv("JAX_DISABLE_MOST_OPTIMIZATIONS", "True")
        flags, *_ = blocks(ROOT / "docs/clusters.md", "text")
        Path("counts.flags").write_text(flags + SWEEP.replace(" ", "\n"), "utf-8")
        Path("slow.py").write_text(SLOW, "utf-8")
        for block in filter(file_name, blocks(ROOT / "docs/experiments.md", "python")):
            Path(file_name(block)).write_text(block, "utf-8")
        yield


@pytest.fixture(autouse=True)
def _without_earlier_jobs():
    for pattern in ("slurm-*.out", "training.*", "slow"):
        for path in Path().glob(pattern):
            path.unlink()
    yield
    shell("scancel --me")


@pytest.fixture(scope="module")
def undisturbed(_folder):
    shell(GPUS)
    return Path("runs/counts").absolute()


def assert_same_results(url, folder):
    for name in ("-trials/results.csv", "/selection.csv", "/results.csv", "/tested.csv"):
        with fsspec.open(url + name, skip_instance_cache=True) as file:
            assert file.read() == Path(f"{folder}{name}").read_bytes(), name


def test_the_nodes_are_different_machines():
    describe = "hostname; cat /proc/sys/kernel/random/boot_id; stat --format=%d:%i $TMPDIR $XDG_CACHE_HOME /dev/shm"
    assert len(set(shell(f"srun --nodes=2 sh -c '{describe}'").split())) == 10


@pytest.mark.parametrize("size", [0, 100, 5 * 2**20])
def test_a_file_arrives_in_the_bucket_whatever_its_last_byte_is(size, tmp_path):
    remote = Remote("gs://bucket/bytes")
    for end in (b"", b"\r", b"\n", b"\r\n", b"\r\r", b"\xff"):
        content = bytes(size) + end
        (tmp_path / "sent").write_bytes(content)
        remote.upload("file", tmp_path / "sent")
        remote.download("file", tmp_path / "received", {"size": len(content)})
        assert (tmp_path / "received").read_bytes() == content, end


def test_an_array_job_survives_time_limits_preemptions_kills_and_lost_disks(undisturbed):
    def list_checkpoints():
        names = fsspec.filesystem("gs", skip_instance_cache=True).find("bucket/counts-trials/unfinished")
        return {name.partition("/checkpoints/")[0] for name in names if "/checkpoints/2/" in name}

    command = f"{sys.executable} device_sweep.py --doublings=1 --checkpoint_minutes=0.01"
    script = ARRAY.replace("ddjax sweep", command)
    Path("slow").touch()
    job = submit(script, "--array=0-1")
    victim = wait_for_training(1, 0)
    wait_for(lambda: len(list_checkpoints()) == 2)
    os.kill(victim, signal.SIGKILL)
    shell(f"scancel --signal=USR1 {job}_0")
    wait_for_training(0, 1)
    shell(f"scontrol requeue {job}_0")
    wait_for(lambda: "interrupted (SIGTERM)" in read_logs())
    Path("slow").unlink()
    wait_for_jobs()
    assert "the selection waits for" in read_logs()
    for temporary in Path(os.environ["DDJAX_TEST_CLUSTER"]).glob("disks/*/tmp"):
        shutil.rmtree(temporary)
        temporary.mkdir()
    status = shell(f"{STATUS.strip()} | tee status.txt")
    assert re.search(r"unfinished +1 +1/2 +round [1-9]", status), status
    jobs = [submit(script, f"--array={task}") for task in (0, 1)]
    submit(script, f"--array=0-1 --dependency=afterany:{':'.join(jobs)}")
    wait_for_jobs()
    assert "in shard 1/2" in Path(f"slurm-{jobs[1]}_1.out").read_text("utf-8")
    assert "interrupted (SIGUSR1)" in read_logs()
    assert len(re.findall("resumed at round [1-9]", read_logs())) == 3
    assert_same_results("gs://bucket/counts", undisturbed)
    assert not list_checkpoints()
    pd.testing.assert_frame_equal(ddjax.report("gs://bucket/counts").table(), ddjax.report(undisturbed).table())


def test_the_hosts_of_a_pod_divide_a_tuned_sweep_in_one_submission(undisturbed):
    """Tasks of `srun` stand in for the hosts; `jax.distributed` finds both by itself."""
    output = shell(f"srun --nodes=2 {POD}")
    assert "in shard 0/2" in output
    assert "in shard 1/2" in output
    assert_same_results("gs://bucket/pod", undisturbed)


@pytest.fixture(scope="module")
def undisturbed_run(_folder):
    shell(f"ddjax train {RUN} --devices=8 --host_devices=2 --output_dir=runs/one_machine")
    return rows(Path("runs/one_machine"))


@pytest.mark.parametrize(
    ("folder", "stop", "cause"),
    [("runs/long", "scontrol requeue", "SIGTERM"), ("gs://bucket/long", "scancel --signal=USR1", "SIGUSR1")],
    ids=["a preemption in a shared folder", "a time limit in a bucket"],
)
def test_a_run_on_two_nodes_resumes(undisturbed_run, folder, stop, cause):
    script = LONG_RUN.replace("ddjax train", f"ddjax train {RUN} --devices=8")
    Path("slow").touch()
    job = submit(script.replace("runs/long", folder))
    wait_for_training(0, 0)
    shell(f"{stop} {job}")
    wait_for(lambda: f"interrupted ({cause})" in read_logs())
    Path("slow").unlink()
    wait_for_jobs()
    assert re.search("resumed +at round [1-9]", read_logs()), read_logs()
    assert rows(ddjax.load_run(folder).path) == undisturbed_run
