"""Our convolution against XLA's; sizes of the architectures."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx
from jax import lax

from ddjax.errors import InputError
from ddjax.models import build_model, layers, parse_models
from ddjax.models.convolution import conv_general_dilated


@pytest.mark.second_tier("training")
@pytest.mark.parametrize(
    ("kernel", "strides", "padding", "batch", "channels", "options"),
    [
        ((3, 3), (1, 1), "SAME", 4, 3, {}),
        ((5, 5), (1, 1), "SAME", 6, 1, {}),
        ((5, 5), (1, 1), "VALID", 1, 3, {}),
        ((3, 3), (2, 2), "SAME", 5, 3, {}),
        ((1, 1), (2, 2), "SAME", 4, 3, {}),
        ((3, 2), (1, 2), "VALID", 3, 1, {}),
        ((2, 3), (1, 1), ((2, 0), (0, 3)), 6, 3, {}),
        ((3, 3), (2, 1), ((2, 0), (0, 3)), 2, 1, {}),
        ((1, 1), (1, 1), "SAME", 2, 1, {}),
        ((3, 3), (1, 2), "SAME", 3, 1, {}),
        ((5, 4), (3, 2), "VALID", 2, 3, {}),
        ((2, 2), (3, 3), "SAME", 1, 1, {}),
        ((3, 3), (1, 1), ((4, 3), (3, 4)), 2, 3, {}),
        ((3, 3), (2, 2), ((-1, 1), (1, -2)), 2, 3, {}),
        ((3, 2), (1, 1), "SAME", 2, 3, {"rhs_dilation": (2, 3)}),
        ((3, 3), (2, 1), ((2, 0), (0, 3)), 2, 1, {"rhs_dilation": (2, 2), "lhs_dilation": (2, 3)}),
        ((3, 3), (2, 1), "SAME", 2, 4, {"feature_group_count": 4}),
        ((3, 3), (1, 2), "VALID", 2, 6, {"feature_group_count": 2, "rhs_dilation": (2, 1)}),
    ],
)
def test_convolution_and_its_gradients(kernel, strides, padding, batch, channels, options):
    rng = np.random.default_rng(0)
    x = rng.normal(size=(batch, 9, 8, channels)).astype(np.float32)
    groups = options.get("feature_group_count", 1)
    k = rng.normal(size=(*kernel, channels // groups, 4)).astype(np.float32)

    def ours(x, k):
        return conv_general_dilated(x, k, strides, padding, **options)

    def xla(x, k):
        layout = ("NHWC", "HWIO", "NHWC")
        return lax.conv_general_dilated(x, k, strides, padding, dimension_numbers=layout, **options)

    @jax.jit
    def results(x, k):
        (out, pullback), (expected, xla_pullback) = (jax.vjp(convolve, x, k) for convolve in (ours, xla))
        g = jax.random.normal(jax.random.key(0), expected.shape)
        return (out, *pullback(g)), (expected, *xla_pullback(g))

    for a, b, atol in zip(*results(x, k), (1e-4, 2e-4, 2e-4), strict=True):
        np.testing.assert_allclose(a, b, rtol=1e-4, atol=atol)


@pytest.mark.parametrize("kwargs", [{"batch_group_count": 2}, {"dimension_numbers": ("NCHW", "OIHW", "NCHW")}])
def test_other_layouts_fall_back_to_xla(kwargs):
    x, k = jnp.sin(jnp.arange(2.0 * 3**3)).reshape(2, 3, 3, 3), jnp.cos(jnp.arange(4.0 * 3**3)).reshape(3, 3, 3, 4)
    expected = jax.lax.conv_general_dilated(
        x, k, (1, 1), "SAME", **{"dimension_numbers": ("NHWC", "HWIO", "NHWC")} | kwargs
    )
    np.testing.assert_allclose(conv_general_dilated(x, k, (1, 1), "SAME", **kwargs), expected, atol=1e-5)


@pytest.mark.second_tier("training")
def test_convolution_under_vmap_and_scan():
    x = jax.random.normal(jax.random.key(0), (2, 5, 7, 7, 3))
    k = jax.random.normal(jax.random.key(1), (2, 3, 3, 3, 4))

    def loss(x, k):
        return (conv_general_dilated(x, k, (1, 1), "SAME") ** 2).sum()

    gradient = jax.grad(loss, (0, 1))
    one_by_one = [jax.jit(gradient)(x[i], k[i]) for i in range(2)]
    expected = jax.tree.map(lambda *parts: np.stack(parts), *one_by_one)
    for over_all in (jax.vmap(gradient), lambda x, k: lax.map(lambda a: gradient(*a), (x, k))):
        mapped = jax.jit(over_all)(x, k)
        jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, rtol=1e-4, atol=1e-3), mapped, expected)


@pytest.mark.second_tier("training")
@pytest.mark.parametrize("offset", [0.0, 30.0])
def test_group_norm_is_that_of_flax(offset):
    keys = jax.random.split(jax.random.key(0), 4)
    x, g = (jax.random.normal(key, (2, 5, 4, 16)) for key in keys[:2])
    ours, flax = (norm(16, num_groups=8, rngs=nnx.Rngs(0)) for norm in (layers.GroupNorm, nnx.GroupNorm))
    for norm in (ours, flax):
        norm.scale[...], norm.bias[...] = (jax.random.normal(key, (16,)) for key in keys[2:])

    @jax.jit
    def results(norm, x, g):
        out, pullback = jax.vjp(lambda norm, x: norm(x), norm, x)
        return out, jax.tree.leaves(pullback(g))

    (out, gradients), (expected, flax_gradients) = (results(norm, x + offset, g) for norm in (ours, flax))
    np.testing.assert_allclose(out, expected, rtol=1e-3, atol=1e-3)
    for a, b in zip(gradients, flax_gradients, strict=True):
        np.testing.assert_allclose(a, b, rtol=1e-3, atol=2e-3)


@pytest.mark.second_tier("training")
@pytest.mark.parametrize(
    ("name", "shape", "parameters"),
    [
        ("linear", (28, 28), 784 * 10 + 10),
        ("mlp", (28, 28), 784 * 128 + 128 + 128 * 10 + 10),
        ("mlp_32_16_8", (123,), 123 * 32 + 32 + 32 * 16 + 16 + 16 * 8 + 8 + 90),
        ("lenet", (32, 32, 3), 62_006),  # as in PyTorch's tutorial on CIFAR-10
        ("lenet_group_norm", (28, 28), 44_426 + 2 * (6 + 16)),  # as in the code of Takezawa et al.
        ("fedavg_cnn", (28, 28), 582_026),  # as in PFLlib
        ("cnn_3x3", (28, 28), 421_642),  # as in the code of Yao et al.
        ("cnn", (28, 28), 25 * 16 + 16 + 25 * 16 * 32 + 32 + 7 * 7 * 32 * 64 + 64 + 650),
        # ResNet-14 on 32×32×3: stem, two blocks a stage, two projections, a scale and a bias per normalised channel.
        (
            "resnet14",
            (32, 32, 3),
            432
            + 4 * 2304
            + (4608 + 3 * 9216 + 512)
            + (18432 + 3 * 36864 + 2048)
            + 2 * (16 * 5 + 32 * 4 + 64 * 4)
            + 650,
        ),
        ("resnet18_batch_norm", (32, 32, 3), 11_173_962 + 2 * 4_800),  # as in PyTorch, with running statistics
    ],
)
def test_architecture_has_the_promised_size(name, shape, parameters):
    def make_and_apply(x):
        network = build_model(name, shape, 10)(nnx.Rngs(0))
        return nnx.state(network), network(x)

    state, out = jax.eval_shape(make_and_apply, jnp.zeros((2, *shape)))
    assert sum(p.size for p in jax.tree.leaves(state)) == parameters
    assert out.shape == (2, 10)


@pytest.mark.second_tier("training")
def test_activation_is_used():
    x = jax.random.normal(jax.random.key(0), (2, 8))
    gelu, relu = (build_model("mlp", (8,), 3, activation)(nnx.Rngs(0))(x) for activation in ("gelu", "relu"))
    assert not np.allclose(gelu, relu)


@pytest.mark.parametrize(
    ("spec", "message"),
    [
        ("mpl", "did you mean 'mlp'"),
        ("mlp_0", "unknown model"),
        ("distilgpt2", "pretrained models have a slash"),
        ("linear:4+mlp:3", "7 devices, but the run has 8"),
        ("linear+mlp:4", "needs a number"),
        ("linear:x", "needs a number"),
        ("linear:0+mlp:8", "needs a number"),
    ],
)
def test_bad_models_are_refused(spec, message):
    with pytest.raises(InputError, match=message):
        parse_models(spec, 8)


def test_a_convolution_refuses_what_is_no_image():
    with pytest.raises(InputError, match="needs images"):
        build_model("cnn", (60,), 10)
    with pytest.raises(InputError, match="at least 16×16"):
        build_model("lenet", (8, 8), 10)


def test_pooling_drops_what_fills_no_block():
    x = np.random.default_rng(0).normal(size=(2, 5, 4, 3)).astype(np.float32)
    blocks = [[x[:, i : i + 2, j : j + 2] for j in (0, 2)] for i in (0, 2)]
    for pool, function in ((layers.max_pool, np.max), (layers.average_pool, np.mean)):
        expected = np.array([[function(block, (1, 2)) for block in row] for row in blocks])
        np.testing.assert_allclose(pool(x), expected.transpose(2, 0, 1, 3), rtol=1e-5, atol=1e-6)
