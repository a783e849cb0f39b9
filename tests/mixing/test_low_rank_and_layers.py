"""Compressors that see the layers of a model, against the SVD and counts by hand."""

import math

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from testlib.small import close, compressor, jit, one_round

import ddjax
from ddjax.backend.hashing.identity import identify
from ddjax.experiments import build
from ddjax.experiments.weaknesses import describe_weaknesses
from ddjax.mixing import COMPRESSORS, Compressor, compression
from ddjax.mixing.base import compress_messages, compressed_bytes, compute_variance
from ddjax.mixing.compression import require_contraction
from ddjax.mixing.per_layer import per_layer
from ddjax.networks import Faulty
from ddjax.registry import Entry
from ddjax.settings.titles import legend_title
from ddjax.stacked import mark_statistics

KEY = jax.random.key(0)
RNG = np.random.default_rng(0)
SMALL = {"devices": 4, "models": "mlp_8", "rounds": 2, "verbose": False}


def draw(*shape):
    return RNG.normal(size=shape).astype(np.float32)


def decode(spec, x):
    chosen = compressor(spec) if isinstance(spec, str) else spec
    return jax.tree.map(np.asarray, jit(lambda x: compress_messages(chosen, KEY, x))(x))


@pytest.mark.parametrize("rank", [2, 5])
def test_a_matrix_of_at_most_this_rank_arrives_exactly(rank):
    matrices = np.stack([draw(30, true) @ draw(true, 20) for true in (rank, 1, 0)])
    np.testing.assert_allclose(decode(f"low_rank:{rank}", matrices), matrices, atol=2e-3)


def test_the_error_is_near_that_of_the_truncated_svd():
    left, right = (np.linalg.qr(draw(side, 20))[0] for side in (30, 20))
    values = 0.5 ** np.arange(20)
    matrices = np.stack(20 * [(left * values) @ right.T]).astype(np.float32)
    decoded = decode("low_rank:2", matrices)
    assert (np.linalg.matrix_rank(decoded, tol=1e-4) == 2).all()
    errors = np.linalg.norm(decoded - matrices, axis=(1, 2)) / np.linalg.norm(values[2:])
    assert errors.min() > 0.999
    assert np.median(errors) < 1.05


@pytest.mark.parametrize("bits", [1, 3])
def test_rounded_factors_contract_and_have_only_the_levels_that_they_pay_for(bits):
    message = {"kernel": RNG.standard_cauchy((20, 40, 30)).astype(np.float32), "bias": draw(20, 40)}
    decoded = decode(f"low_rank:1:{bits}", message)
    for name, x in message.items():
        assert (np.square(decoded[name] - x).reshape(20, -1).sum(1) < np.square(x).reshape(20, -1).sum(1)).all()
    for vector in decoded["bias"][0], decoded["kernel"][0, 0], decoded["kernel"][0, :, 0]:
        assert len(np.unique(vector)) <= 2**bits


@pytest.mark.parametrize(
    ("spec", "name", "shape", "expected"),
    [
        ("low_rank:2", "kernel", (784, 128), 4 * 2 * (784 + 128)),
        ("low_rank:2:3", "kernel", (784, 128), 2 * (784 + 128) * 3 // 8 + 4 * 8),
        ("low_rank:2", "kernel", (3, 4), 4 * 12),
        ("low_rank:2:3", "kernel", (10, 9), 34 + 8),  # the factors would take 15 + 32 bytes
        ("low_rank:2:3", "bias", (10,), 4 + 8),
        ("low_rank:1", "scale", (), 4),
        ("low_rank:1", "kernel", (3, 3, 8, 2), 4 * (72 + 2)),
        ("low_rank:1", "weight", (2, 8, 3, 3), 4 * (2 + 72)),
        ("per_layer:sign", "kernel", (5, 5), 4 + 4),
        ("per_layer:top_k:0.01", "kernel", (20, 20), 4 * (4 + 2)),
    ],
)
def test_bytes(spec, name, shape, expected):
    layer = {name: np.zeros((3, *shape), np.float32)}
    assert compressed_bytes(compressor(spec), {"first": layer, "second": layer}) == 2 * expected


def test_a_kernel_has_a_side_for_its_output_channels_in_both_layouts():
    kernel = (draw(2, 72, 1) @ draw(2, 1, 6)).reshape(2, 3, 3, 8, 6)
    message = {"flax": {"kernel": kernel}, "torch": {"weight": kernel.transpose(0, 4, 3, 1, 2)}}
    close(decode("low_rank:1", message), message, 1e-3)


def test_each_array_gets_its_own_scale_and_statistics_stay_exact():
    message = {"a": draw(3, 4, 5), "b": 100 * draw(3, 7), "variance": draw(3, 7)}
    decoded = decode("per_layer:sign", mark_statistics(message, {"variance": None}))
    for name in "ab":
        scales = np.abs(message[name]).reshape(3, -1).mean(1)
        close(decoded[name], (np.sign(message[name]).T * scales).T)
    np.testing.assert_array_equal(decoded["variance"], message["variance"])


def test_each_array_gets_its_own_random_key():
    decoded = decode("per_layer:random_k:0.5", dict.fromkeys("ab", np.ones((2, 40), np.float32)))
    assert len({row.tobytes() for rows in decoded.values() for row in rows}) == 4


def test_soft_decisions_are_one_layer():
    x = draw(3, 8, 4)
    np.testing.assert_array_equal(decode("per_layer:bits:2", x), decode("bits:2", x))


@pytest.mark.parametrize(
    ("view", "shapes"), [("vectors", [(2,), (24,)]), ("arrays", [(2,), (2, 6, 2)]), ("matrices", [(2,), (12, 2)])]
)
def test_what_a_users_compressor_gets(view, shapes):
    seen = []
    halves = per_layer(Compressor(lambda key, x: seen.append(x.shape) or x / 2, len), view)
    message = {"bias": draw(3, 2), "kernel": draw(3, 2, 6, 2)}
    close(decode(halves, message), jax.tree.map(lambda x: x / 2, message))
    assert seen == shapes
    assert compressed_bytes(halves, message) == sum(map(len, shapes))


def test_an_unbiased_compressor_has_the_variance_of_its_worst_layer():
    message = {"a": draw(2, 14), "b": draw(2, 100)}
    rand_k = compressor("per_layer:unbiased_random_k:0.1")
    assert compute_variance(rand_k, message) == 13
    with pytest.raises(ddjax.InputError, match="not contractive"):
        compressed_bytes(require_contraction(rand_k), message)


def test_stored_runs_and_legends_tell_these_compressors_apart():
    specs = "sign", "per_layer:sign", "per_layer:top_k:0.01", "low_rank:2", "low_rank:2:3", "low_rank:3"
    assert len({identify(compressor(spec)).digest for spec in specs}) == len(specs)
    titles = [legend_title(f"compressor={spec}") for spec in specs[2:5]]
    assert titles == ["layer-wise Top-1%", "rank 2", "rank 2 with 3 bits"]


@pytest.mark.parametrize("platform", ["cuda", "tpu"])
@pytest.mark.parametrize("spec", ["low_rank:2:3", "low_rank:8"])
def test_the_program_for_an_accelerator_calls_no_solver(spec, platform):
    traced = jax.jit(lambda x: compress_messages(compressor(spec), KEY, x)).trace(draw(4, 40, 30))
    calls = [
        line for line in traced.lower(lowering_platforms=(platform,)).as_text().splitlines() if "custom_call" in line
    ]
    assert all("threefry" in line for line in calls)


def test_choco_starts_its_copies_only_at_values_that_all_devices_know(problem):
    mixer = ddjax.choco(compressor("low_rank:1"), 0.1)
    x = {"common": np.stack(6 * [draw(5, 4)]), "own": draw(6, 5, 4)}
    state = mixer.init(x, 1)
    assert not state.rows["own"].any()
    mixed, *_ = jit(mixer.mix)(KEY, x, state, one_round(problem.network))
    close(mixed["common"], x["common"])


@pytest.mark.second_tier("training")
def test_low_rank_without_error_feedback_gets_a_warning():
    def warn(algorithm, **more):
        return " ".join(describe_weaknesses(build(devices=4, algorithm=algorithm, compressor="low_rank:2", **more)))

    assert "average has no error feedback" in warn("dsgd", mixing="average")
    assert not warn("dsgd")
    assert not warn("tree_dsgd")


@pytest.mark.second_tier("training")
def test_a_registered_compressor_works_per_layer():
    def signs():
        return Compressor(
            lambda key, x: jnp.sign(x) * jnp.abs(x).sum() / len(x), lambda shape: math.ceil(shape[0] / 8) + 4
        )

    with COMPRESSORS.lend(Entry("mine", signs)):
        mine, builtin = (
            ddjax.train(**SMALL, algorithm="fedavg", compressor=f"per_layer:{name}") for name in ("mine", "sign")
        )
    assert mine.summary["bytes_sent_total"] == builtin.summary["bytes_sent_total"] == 2 * 8 * (64 + 1 + 10 + 2 + 16)


@pytest.mark.second_tier("training")
@pytest.mark.parametrize("algorithm", ["fedavg", "tree_dsgd", "fedavg_per_architecture", "ef21"])
def test_a_rank_that_loses_nothing_gives_the_uncompressed_run(algorithm):
    runs = (ddjax.train(**SMALL, algorithm=algorithm, compressor=spec) for spec in ("low_rank:64", "identity"))
    first, second = (run.metrics[["loss", "bytes_sent_total"]] for run in runs)
    np.testing.assert_allclose(first, second, rtol=1e-5)


@pytest.mark.slow
@pytest.mark.second_tier("training")
@pytest.mark.parametrize(("rounds", "step"), [(30, 0.3), (1500, None)])
def test_choco_learns_with_its_default_step_and_in_short_runs_with_a_larger_one(rounds, step):
    settings = {"models": "mlp_64_64", "devices": 8, "dirichlet_alpha": 0.1, "learning_rate": 0.15, "verbose": False}
    settings |= {"rounds": rounds, "local_steps": 1500 // rounds // 5 or 1}
    choco = ddjax.train(**settings, algorithm="choco", compressor="low_rank:2:3", choco_step_size=step)
    local = ddjax.train(**settings, algorithm="local")
    assert choco.summary["accuracy_mean"] > local.summary["accuracy_mean"] + 0.2


@pytest.mark.parametrize(("spec", "loss"), [("low_rank:1", 0), ("random_k:0.2", 0), ("top_k:0.05", 0.2)])
def test_a_server_stays_stable_if_devices_have_received_different_means(problem, spec, loss):
    mixer = ddjax.server(compressor(spec))
    network = Faulty(problem.network, message_loss=loss)

    def mix(carried, key):
        return mixer.mix(key, *carried, network.at_round(key, 0))[:2], None

    x = draw(6, 12, 10)
    (mixed, _), _ = jax.lax.scan(mix, (x, mixer.init(0 * x, 1)), jax.random.split(KEY, 1500))
    assert np.ptp(mixed, 0).max() < 1e-3
    assert np.abs(mixed).max() < np.abs(x).max()


@pytest.mark.parametrize(
    ("layer", "shape", "matrix"),
    [
        ("query", (64, 8, 8), (64, 64)),
        ("value", (4, 2, 16), (4, 32)),
        ("out", (8, 8, 64), (64, 64)),
        ("Conv_0", (15, 6, 8), (90, 8)),
        ("Conv_0", (3, 3, 4, 2), (36, 2)),
    ],
)
def test_a_kernel_of_flax_costs_what_its_matrix_of_inputs_and_outputs_costs(layer, shape, matrix):
    message = {layer: {"kernel": jnp.zeros((2, *shape))}}
    assert compressed_bytes(COMPRESSORS.parse("low_rank:1").build(), message) == 4 * sum(matrix)


@pytest.mark.parametrize(
    "spec", ["bits:2", "sign", "top_classes:2", "low_rank:1", "per_layer:unbiased_qsgd:2", "uint8"]
)
def test_a_copy_of_a_compressor_keeps_its_declarations(spec):
    def list_properties(compressor):
        return compressor.variance and compressor.variance(9), *compressor[2:7]

    built = COMPRESSORS.parse(spec).build()
    assert any(list_properties(built))
    for copy in compression.Compressor(*built), built._replace(message_bytes=len), require_contraction(built):
        assert list_properties(copy) == list_properties(built)


def test_a_bias_with_an_axis_of_heads_is_a_vector():
    message = {"query": {"bias": jnp.zeros((2, 4, 8))}}
    assert compressed_bytes(COMPRESSORS.parse("low_rank:1").build(), message) == 4 * 32
