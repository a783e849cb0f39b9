"""The execution plan: what follows from the thresholds of a kind of hardware, and from the shapes of a run."""

import ast
import ctypes
import dataclasses
import json
import re
from pathlib import Path
from types import SimpleNamespace

import jax
import jax.numpy as jnp
import pytest
from jax import lax
from testlib.hardware import ROWS, use_hardware

import ddjax
from ddjax.backend import accelerators, plan
from ddjax.backend.plan import RoundShapes, add_cuda_graph, current_plan, make_plan, restore_plan, store_plan
from ddjax.backend.precision import matmul_precision
from ddjax.experiments import build

PLANS = {name: make_plan(row, row.memory) for name, row in ROWS.items()}
CARD = 80 * 10**9


@pytest.mark.second_tier("integration")
def test_only_the_backend_asks_for_the_name_of_a_platform():
    """`ddjax benchmark` compares platforms, and so may name them."""
    package = Path(ddjax.__file__).parent
    questions = {"platform", "default_backend", "find_platform", "find_hardware", "HARDWARE"}
    for path in package.rglob("*.py"):
        if path.is_relative_to(package / "backend") or path.is_relative_to(package / "extensions/benchmarks"):
            continue
        for node in ast.walk(ast.parse(path.read_text("utf-8"))):
            place = f"{path}:{getattr(node, 'lineno', 0)}"
            if isinstance(node, ast.ImportFrom):
                assert not questions & {alias.name for alias in node.names}, place
            if isinstance(node, ast.Attribute) and ast.unparse(node) != "sys.platform":
                assert node.attr not in questions, place
                assert not ast.unparse(node).endswith("hardware.name"), place


@pytest.mark.parametrize("row", ROWS.values(), ids=ROWS)
def test_each_threshold_says_where_it_comes_from(row):
    assert row.sources.keys() == {field.name for field in dataclasses.fields(row)} - {"name", "sources"}
    assert all(re.match(r"(timed|compiled): \S|guess", source) for source in row.sources.values())


def test_on_cpu_a_sparse_product_is_a_sum_over_links():
    choose = PLANS["cpu"].choose_mixing_strategy
    assert choose(512, 2, 1, True, 4) == choose(512, 2, 2, False, 4) == "gather"
    assert choose(512, 2, 2, True, 4) == "shift"  # host devices exchange only a few rows


@pytest.mark.parametrize("platform", ["tpu", "gpu"])
def test_few_hops_are_shifted_and_many_multiplied(platform):
    """A ring reads its values a few times; an exponential graph of 512 devices is one fast product."""
    choose = PLANS[platform].choose_mixing_strategy
    assert choose(512, 2, 1, True, 4) == "shift"
    assert choose(512, 17, 1, True, 4) == "dense"
    assert choose(10_000, 26, 1, True, 4) == "shift"  # a product grows with N squared


@pytest.mark.parametrize("platform", ["tpu", "gpu"])
def test_a_graph_without_hops_is_never_shifted(platform):
    assert PLANS[platform].choose_mixing_strategy(100_000, 2, 1, False, 4) == "gather"
    assert PLANS[platform].choose_mixing_strategy(64, 8, 1, False, 4) == "dense"


def test_an_accelerator_takes_what_fits_and_whole_tiles_of_it():
    fit = PLANS["tpu"].fit_into_memory
    assert fit(1000, 1) == 1000
    assert 0 < fit(1000, 2**22) < 1000
    assert fit(1000, 3 * 2**21) % 8 == 0
    assert fit(1000, 2**40) == 1


@pytest.mark.parametrize(("gigabytes", "devices"), [(11, 1024), (15, 1024), (30, 2048), (0, 1)])
def test_a_chunk_takes_up_to_an_eighth_of_the_memory(gigabytes, devices):
    assert make_plan(ROWS["gpu"], gigabytes * 2**30).fit_into_memory(10**6, 2**20) == devices


def test_a_tpu_pads_arrays_to_tiles():
    shapes = [jax.ShapeDtypeStruct(shape, jnp.float32) for shape in [(5,), (3, 7, 100), (3, 7, 10)]]
    assert [*map(PLANS["tpu"].count_bytes, shapes)] == [20, 4 * 3 * 8 * 128, 2 * 4 * 210]
    assert [*map(PLANS["gpu"].count_bytes, shapes)] == [20, 4 * 2100, 4 * 210]


def test_a_gpu_trains_one_large_cnn_at_a_time():
    assert PLANS["gpu"].choose_device_chunk(True, 4 * 175_000) == 1  # resnet14
    assert PLANS["gpu"].choose_device_chunk(True, 4 * 62_000) is None  # lenet
    assert PLANS["gpu"].choose_device_chunk(False, 4 * 10**7) is None


def test_the_loop_is_a_cuda_graph_only_on_request():
    assert not PLANS["gpu"].loop_options
    graph = add_cuda_graph(PLANS["gpu"])
    operations = make_plan(graph.hardware, graph.memory, 0, RoundShapes(100)).loop_options[
        "xla_gpu_enable_command_buffer"
    ]
    assert {"WHILE", "CONVOLUTION"} <= {*operations.split(",")}
    assert jax.jit(lambda: 1, compiler_options=dict(graph.loop_options))() == 1  # XLA knows these options


@pytest.mark.parametrize(
    ("rounds", "eval_every", "loops"),
    [(300, 100, (10,)), (50, 25, (5,)), (20, 4, (4,)), (6, 100, (1,)), (100, 3, (1,)), (0, 5, (1,)), (99, 97, (10, 1))],
)
def test_a_gpus_block_divides_the_intervals_between_evaluations_if_it_can(rounds, eval_every, loops):
    period = PLANS["gpu"].choose_period(rounds, eval_every)
    assert make_plan(ROWS["gpu"], CARD, period).choose_loops(rounds) == loops
    for slow in RoundShapes(operations=10**4), RoundShapes(flops=1e12), RoundShapes(state_bytes=10**10):
        assert make_plan(ROWS["gpu"], CARD, period, slow).choose_loops(rounds) == (1,)
    # On a CPU, any two intervals share a program.
    assert make_plan(ROWS["cpu"], 0, PLANS["cpu"].choose_period(rounds, eval_every)) == PLANS["cpu"]


def test_a_users_flags_for_xla_override_the_plan(monkeypatch):
    name = "xla_cpu_copy_insertion_use_region_analysis"
    assert name in make_plan(ROWS["cpu"], 0, shapes=RoundShapes(devices=64)).loop_options
    monkeypatch.setenv("XLA_FLAGS", f"--{name}=false")
    assert name not in make_plan(ROWS["cpu"], 0, shapes=RoundShapes(devices=64)).loop_options


def test_a_stored_plan_outlives_a_change_of_the_table(monkeypatch):
    stored = json.loads(json.dumps(store_plan(PLANS["gpu"])))
    stored["thresholds"]["threshold_of_the_past"] = 1
    use_hardware(monkeypatch, "gpu", block=3, mixing_costs=(9.0, 9.0))
    assert restore_plan(stored) == PLANS["gpu"] != current_plan()


def imitate_gpu(monkeypatch, pool, in_use, others):
    """Return a GPU of which JAX has reserved a `pool`, other processes hold some bytes, and the driver 0.5 GB."""
    stats = {"bytes_limit": CARD, "pool_bytes": pool, "bytes_in_use": in_use}
    gpu = SimpleNamespace(platform="gpu", compute_capability="9.0", local_hardware_id=0, memory_stats=lambda: stats)

    def report_memory(free, total):
        ctypes.cast(free, ctypes.POINTER(ctypes.c_size_t))[0] = CARD - pool - others - 5 * 10**8

    names = ["cuDeviceGet", "cuDevicePrimaryCtxRetain", "cuDevicePrimaryCtxRelease_v2"]
    calls = dict.fromkeys([*names, "cuCtxPushCurrent_v2", "cuCtxPopCurrent_v2"], lambda *arguments: 0)
    monkeypatch.setattr(ctypes, "CDLL", lambda name: SimpleNamespace(**calls, cuMemGetInfo_v2=report_memory))
    monkeypatch.setattr(plan, "current_accelerator", lambda: gpu)
    return gpu


@pytest.mark.parametrize(
    ("pool", "in_use", "others", "free", "planned"),
    [(60, 0, 0, 79.5, 80), (60, 50, 0, 29.5, 80), (2, 1, 60, 18.5, 20), (0, 0, 30, 49.5, 40)],
)
def test_free_memory_leaves_out_what_others_hold(monkeypatch, pool, in_use, others, free, planned):
    """The plan does not depend on what the process itself holds. All numbers are gigabytes."""
    gpu = imitate_gpu(monkeypatch, pool * 10**9, in_use * 10**9, others * 10**9)
    assert accelerators.free_accelerator_memory(gpu) == free * 10**9
    assert plan.find_plannable_memory(ROWS["gpu"]) == planned * 10**9


@pytest.mark.parametrize("platform", ["cpu", "gpu", "tpu"])
@pytest.mark.parametrize(("precision", "bits"), [("float32", 24), ("tf32", 11), ("bfloat16", 8)])
def test_jax_multiplies_in_the_precision_that_is_named(monkeypatch, platform, precision, bits):
    """Compared with JAX's description of a product: on a GPU the algorithm gives the bits of a factor."""
    monkeypatch.setattr(jax, "default_backend", lambda: platform)
    with jax.default_matmul_precision(matmul_precision(precision)):
        (product,) = jax.make_jaxpr(jnp.matmul)(jnp.ones((2, 2)), jnp.ones((2, 2))).eqns
    algorithm = product.params["precision"]
    if platform == "gpu" and precision != "float32":
        assert {"TF32": 11, "BF16": 8}[algorithm.name.split("_")[0]] == bits
        assert algorithm.accumulation_type == jnp.float32
    else:
        assert set(algorithm) == {{24: lax.Precision.HIGHEST, 11: lax.Precision.HIGH, 8: lax.Precision.DEFAULT}[bits]}


@pytest.mark.second_tier("training")
def test_a_chunk_does_not_copy_the_optimizer_states_of_all_devices(optimized):
    settings = {"algorithm": "local", "dataset": "synthetic_classification", "models": "linear", "optimizer": "adam"}
    program = build(**settings, devices=48, device_chunk=4).simulation.lower().compile().as_text()
    loops, stacked = program.partition("\nENTRY")[0], r"f32\[48,(10,60|60,10)\]\S* "
    assert re.search(stacked + "dynamic-update-slice", loops)
    assert not re.search(stacked + "copy", loops)
