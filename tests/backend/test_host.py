"""Cores and memory that a process may use, from files like those of Linux."""

import os
from unittest import mock

import pytest

from ddjax.backend import host

GIB = 2**30


@pytest.fixture
def linux(tmp_path, monkeypatch):
    """A machine of 64 cores with 100 GiB of free memory; returns a function that writes the files of control groups."""
    monkeypatch.setattr(os, "process_cpu_count", lambda: 64)
    for name, path in (("_PROCESS", "process"), ("_GROUPS", "groups")):
        monkeypatch.setattr(host, name, tmp_path / path)
    monkeypatch.setattr(host.psutil, "virtual_memory", lambda: mock.Mock(available=100 * GIB, total=100 * GIB))

    def write(process, files):
        (tmp_path / "process").write_text(process, "utf-8")
        for name, text in files.items():
            path = tmp_path / "groups" / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(f"{text}\n", "utf-8")

    return write


def memory(limit, taken, cached=0):
    """The files of a group of version 2, by name, in GiB."""
    stat = f"anon {(taken - cached) * GIB}\nactive_file {cached * GIB}\ninactive_file 0"
    return {"memory.max": limit * GIB if limit else "max", "memory.current": taken * GIB, "memory.stat": stat}


def test_without_limits_the_machine_counts(linux):
    assert (host.available_cores(), host.available_host_memory()) == (64, 100 * GIB)
    linux("0::/user\n", {"user/cpu.max": "max 100000", **{f"user/{k}": v for k, v in memory(0, 5).items()}})
    assert (host.available_cores(), host.available_host_memory()) == (64, 100 * GIB)


@pytest.mark.parametrize(("quota", "cores"), [("200000 100000", 2), ("150000 100000", 1), ("10000 100000", 1)])
def test_a_pod_has_the_cores_of_its_quota(linux, quota, cores):
    linux("0::/\n", {"cpu.max": quota})
    assert host.available_cores() == cores


def test_files_in_the_page_cache_take_no_memory(linux):
    linux("0::/\n", memory(4, taken=3, cached=2))
    assert host.available_host_memory() == 3 * GIB


def test_the_tightest_of_nested_groups_counts(linux):
    groups = {"pods": memory(8, taken=6), "pods/one": memory(4, taken=1), "pods/one/inner": memory(0, taken=1)}
    files = {f"{group}/{name}": text for group, each in groups.items() for name, text in each.items()}
    linux("0::/pods/one/inner\n", files | {"pods/cpu.max": "300000 100000", "pods/one/cpu.max": "800000 100000"})
    assert (host.available_cores(), host.available_host_memory()) == (3, 2 * GIB)


def test_version_1_has_a_tree_for_each_controller(linux):
    files = {
        "cpu/job/cpu.cfs_quota_us": 400000,
        "cpu/job/cpu.cfs_period_us": 100000,
        "cpu/cpu.cfs_quota_us": -1,
        "cpu/cpu.cfs_period_us": 100000,
        "memory/job/memory.limit_in_bytes": 10 * GIB,
        "memory/job/memory.usage_in_bytes": 9 * GIB,
        "memory/job/memory.stat": f"active_file 0\ntotal_active_file {GIB}\ntotal_inactive_file {GIB}",
    }
    linux("5:memory:/job\n4:cpu,cpuacct:/job\n1:name=systemd:/other\n0::/\n", files)
    assert (host.available_cores(), host.available_host_memory()) == (4, 3 * GIB)


def test_a_container_sees_its_group_as_the_root(linux):
    """The path in /proc may be that of the machine, which the container cannot see."""
    linux("0::/../pods/one\n", {"cpu.max": "200000 100000"})
    assert host.available_cores() == 2
