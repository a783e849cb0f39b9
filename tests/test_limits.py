"""Absurd counts are refused before anything of their size is allocated."""

import tracemalloc

import pytest

import ddjax
from ddjax.networks import build_topology
from ddjax.settings.flag_files import expand_flag_files

BILLION = 10**9


@pytest.fixture(autouse=True)
def little_memory():
    tracemalloc.start()
    yield
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert peak < 100e6


@pytest.mark.parametrize(
    ("spec", "devices"),
    [
        ("ring", BILLION),
        ("alternating:complete+ring", 10**5),
        ("erdos_renyi:0.5", 10**5),
        ("fresh_erdos_renyi:0.5", 10**5),
        ("random_regular:5000", 10**5),
        ("watts_strogatz:5000:0.1", 10**5),
        ("barabasi_albert:5000", 10**5),
        ("random_geometric:0.5", 10**5),
    ],
)
def test_a_huge_graph_is_refused(spec, devices):
    with pytest.raises(ddjax.InputError, match="exceed the limit"):
        build_topology(spec, devices)


@pytest.mark.parametrize(
    "lists", [{"seeds": BILLION}, {key: [*range(1, 999)] for key in ("rounds", "batch_size", "seed")}]
)
def test_a_huge_sweep_is_refused(lists):
    with pytest.raises(ddjax.InputError, match="exceed the limit"):
        ddjax.sweep(**lists)


@pytest.mark.parametrize(
    ("files", "repeats", "comment"),
    [(40, 2, ""), (2000, 1, ""), (3, 1, "#" * 600_000), (1, 1, "#" * 2_000_000)],
    ids=["doubling", "deep", "long in all", "long"],
)
def test_too_many_flags_are_refused(tmp_path, files, repeats, comment):
    for number in range(files):
        (tmp_path / f"{number}.flags").write_text(repeats * f"--flagfile={number + 1}.flags\n" + comment, "utf-8")
    (tmp_path / f"{files}.flags").touch()
    with pytest.raises(ddjax.InputError, match=r"exceed the limit|give fewer flags"):
        expand_flag_files([f"--flagfile={tmp_path / '0.flags'}"])
