"""Layers under Flax's transforms train in FedAvg as the same layers, without the transform, do in a plain loop."""

import itertools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen, nnx

import ddjax
from ddjax.backend.sharding import make_device_mesh
from ddjax.errors import InputError
from ddjax.experiments import build
from ddjax.models import by_name
from ddjax.models.flax.forwarding import find_origins

WIDTH, CLASSES, DEPTH, RATE = 4, 3, 2, 0.2
RANDOM = np.random.default_rng(0)
*SHARES, TEST = [
    (x, x[:, :CLASSES].argmax(1)) for x in (RANDOM.normal(size=(n, WIDTH)).astype("f") for n in (9, 5, 20))
]
# One step on all examples, of which the second device has fewer, so that its minibatch is padded.
RUN = {"dataset": {"train": SHARES, "test": TEST}, "algorithm": "fedavg", "batch_size": 12, "local_epochs": 1}
RUN |= {"learning_rate": RATE, "seed": 0, "host_devices": 1, "verbose": False}
LAYERS = "batch_norm", "dropout", "constant", "tied", "complex"
TRANSFORMS = "plain", "jit", "remat", "scan", "vmap"


def cross_entropy(logits, y):
    return optax.softmax_cross_entropy_with_integer_labels(logits, y)


def draw_complex(key):
    return 0.3 * jax.random.normal(key, (WIDTH, WIDTH), jnp.complex64)


def mix_frequencies(x, weights):
    return (jnp.fft.fft(x, norm="ortho") @ weights).real


class Block(nnx.Module):
    def __init__(self, kind, rngs):
        self.kind = kind
        self.dense = nnx.Linear(WIDTH, WIDTH, rngs=rngs)
        if kind == "batch_norm":
            self.norm = nnx.BatchNorm(WIDTH, momentum=0.5, rngs=rngs)
        if kind == "dropout":  # the rate 1 drops everything, whatever the key
            self.drop = nnx.Dropout(1.0, rngs=rngs)
        if kind == "constant":
            self.table = nnx.Variable(jnp.sin(jnp.arange(WIDTH, dtype=float)))
        if kind == "complex":
            self.weights = nnx.Param(draw_complex(rngs.params()))

    def __call__(self, x):
        h = self.dense(x)
        match self.kind:
            case "batch_norm":
                h = self.norm(h)
            case "dropout":
                h = h + self.drop(x)
            case "constant":
                h = h + self.table[...]
            case "tied":
                h = jnp.tanh(h) @ self.dense.kernel[...].T
            case "complex":
                h = mix_frequencies(h, self.weights[...])
        return x + jnp.tanh(h)


def apply_block(block, x):
    return block(x)


NNX = {
    "plain": apply_block,
    "jit": nnx.jit(apply_block),
    "remat": nnx.remat(apply_block),
    "scan": nnx.scan(apply_block, in_axes=(0, nnx.Carry), out_axes=nnx.Carry),
    "vmap": lambda blocks, x: nnx.vmap(apply_block, in_axes=(0, None))(blocks, x).mean(0),
}


class Net(nnx.Module):
    def __init__(self, kind, transform, rngs):
        self.transform = transform
        self.stem = nnx.BatchNorm(WIDTH, rngs=rngs) if kind == "batch_norm" else None
        if transform in ("scan", "vmap"):
            self.block = nnx.vmap(lambda key: Block(kind, nnx.Rngs(key)))(jax.random.split(rngs.params(), DEPTH))
        else:
            self.block = Block(kind, rngs)
        self.head = nnx.Linear(WIDTH, CLASSES, rngs=rngs)

    def __call__(self, x):
        return self.head(NNX[self.transform](self.block, self.stem(x) if self.stem else x))


class LinenBlock(linen.Module):
    kind: str
    train: bool

    @linen.compact
    def __call__(self, x, _):
        dense = linen.Dense(WIDTH)
        h = dense(x)
        match self.kind:
            case "batch_norm":
                h = linen.BatchNorm(not self.train, momentum=0.5)(h)
            case "dropout":
                h = h + linen.Dropout(1.0, deterministic=not self.train)(x)
            case "constant":
                h = h + self.variable("tables", "table", lambda: jnp.sin(jnp.arange(WIDTH, dtype=float))).value
            case "tied":
                h = dense(jnp.tanh(h))
            case "complex":
                h = mix_frequencies(h, self.param("weights", draw_complex))
        return x + jnp.tanh(h), None


STACKED = {"variable_axes": dict.fromkeys(("params", "batch_stats", "tables"), 0)}
STACKED |= {"split_rngs": {"params": True, "dropout": True}}
LINEN = {
    "plain": LinenBlock,
    "jit": linen.jit(LinenBlock),
    "remat": linen.remat(LinenBlock),
    "scan": linen.scan(LinenBlock, **STACKED, length=DEPTH),
    "vmap": linen.vmap(LinenBlock, **STACKED, in_axes=None, axis_size=DEPTH),
}


class LinenNet(linen.Module):
    kind: str
    transform: str

    @linen.compact
    def __call__(self, x, train):
        x = linen.BatchNorm(not train)(x) if self.kind == "batch_norm" else x
        x, _ = LINEN[self.transform](self.kind, train, name="block")(x, None)
        return linen.Dense(CLASSES)(x.mean(0) if self.transform == "vmap" else x)


def descend(params, gradient):
    return jax.tree.map(lambda x, slope: x - RATE * slope.conj(), params, gradient)


def step_nnx(model, variables, x, y):
    model = nnx.clone(model)
    nnx.update(model, variables)
    model.train()
    gradient = nnx.grad(lambda model: cross_entropy(model(x), y).mean())(model)
    nnx.update(model, descend(nnx.state(model, nnx.Param), gradient))
    return nnx.to_pure_dict(nnx.state(model, nnx.Not(nnx.RngState)))


def step_linen(model, variables, x, y):
    def loss(params):
        rngs = {"dropout": jax.random.key(0)}
        logits, changed = model.apply(variables | {"params": params}, x, True, rngs=rngs, mutable=["batch_stats"])
        return cross_entropy(logits, y).mean(), changed

    gradient, changed = jax.grad(loss, has_aux=True)(variables["params"])
    return (
        variables
        | {name: tree for name, tree in changed.items() if tree}
        | {"params": descend(variables["params"], gradient)}
    )


def mark_case(library, kind, transform):
    """Keep one transform of each layer, and each transform of BatchNorm in NNX, in the first tier."""
    is_first = transform == TRANSFORMS[LAYERS.index(kind) - (library == "nnx") * 3] or (library, kind) == (
        "nnx",
        "batch_norm",
    )
    return pytest.param(
        library, kind, transform, marks=pytest.mark.slow if is_first else pytest.mark.second_tier("training")
    )


@pytest.mark.second_tier("training")
@pytest.mark.parametrize(
    ("library", "kind", "transform"),
    [*itertools.starmap(mark_case, itertools.product(("nnx", "linen"), LAYERS, TRANSFORMS))],
)
def test_fedavg_on_unequal_devices_equals_a_plain_loop(library, kind, transform):
    if library == "nnx":
        model, step = Net(kind, transform, nnx.Rngs(0)), step_nnx
        start = nnx.to_pure_dict(nnx.state(model, nnx.Not(nnx.RngState)))
    else:
        model, step = LinenNet(kind, transform), step_linen
        start = model.init(jax.random.key(0), TEST[0], False)
    run = ddjax.train(**RUN, models=model if library == "nnx" else model.bind(start), loss=cross_entropy, rounds=2)

    expected = start
    for _ in range(2):
        first, second = (jax.jit(lambda *arguments: step(model, *arguments))(expected, *share) for share in SHARES)
        expected = jax.tree.map(lambda a, b: (9 * a + 5 * b) / 14, first, second)
    got = by_name(run.variables())
    assert got.keys() == by_name(expected).keys()
    for name, array in by_name(expected).items():
        np.testing.assert_allclose(got[name], array, atol=2e-5, err_msg=name)
    sent = sum(array.nbytes for name, array in by_name(start).items() if not name.endswith("table"))
    assert run.summary["bytes_sent_total"] == 2 * 2 * 2 * sent  # rounds, devices and directions


def test_a_result_has_the_origin_of_the_array_that_it_only_passes_on():
    def program(a, b, rows):
        kept, _ = jax.checkpoint(jax.jit(lambda a, b: (a, a + b)))(a, b)
        (swapped, _, carried), repeated = jax.lax.scan(lambda c, row: ((c[1], c[0], c[2]), row), (a, b, kept), rows)
        either, one = jax.lax.cond(a[0] > 0, lambda: (a, a), lambda: (a, b))
        return a, rows, kept, carried, either, repeated, swapped, one

    a, rows, *others = find_origins(jax.make_jaxpr(program)(jnp.ones(2), jnp.ones(2), jnp.ones((3, 2))).jaxpr)
    assert [origin is a for origin in others] == [True, True, True, False, False, False]
    assert others[3] is rows


@pytest.mark.second_tier("training")
@pytest.mark.slow
@pytest.mark.parametrize("settings", [{"epsilon": 8.0}, {"client_epsilon": 8.0}])
def test_a_constant_under_remat_is_no_obstacle_to_privacy(settings):
    pytest.importorskip("dp_accounting")
    common = {name: x for name, x in RUN.items() if name not in ("local_epochs", "batch_size")} | {"batch_size": 2}
    runs = [
        ddjax.train(**common, **settings, models=Net("constant", x, nnx.Rngs(0)), rounds=2) for x in ("plain", "remat")
    ]
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, atol=1e-5), *(run.variables() for run in runs))


@pytest.mark.second_tier("training")
@pytest.mark.slow
@pytest.mark.parametrize("settings", [{"compressor": "top_k:0.3"}, {"epsilon": 8.0}, {"optimizer": "adam"}])
def test_a_complex_weight_learns_as_its_two_parts_do(settings):
    pytest.importorskip("dp_accounting")

    def make(is_complex):
        start = jnp.zeros((WIDTH, CLASSES), jnp.complex64) if is_complex else jnp.zeros((WIDTH, CLASSES, 2))
        return lambda key, x: start, lambda w, x: mix_frequencies(x, w if is_complex else w[..., 0] + 1j * w[..., 1])

    common = {name: x for name, x in RUN.items() if name != "local_epochs"} | {"batch_size": 2, "rounds": 4}
    joined, parts = (ddjax.train(**common, **settings, models=make(kind)) for kind in (True, False))
    np.testing.assert_allclose(joined.variables(), parts.variables() @ np.array([1, 1j]), atol=1e-5)
    assert joined.summary["bytes_sent_total"] == parts.summary["bytes_sent_total"]
    again = ddjax.train(**common | {"rounds": 0}, models=make(True), weights=joined.variables())
    np.testing.assert_array_equal(again.variables(), joined.variables())


def test_a_table_from_a_key_stays_on_its_device():
    class Features(nnx.Module):
        def __init__(self, rngs):
            self.directions = jax.random.normal(rngs.params(), (WIDTH, 8))
            self.phases = jnp.arange(8.0)
            self.mask = jnp.arange(8) < 6
            self.head = nnx.Linear(8, CLASSES, rngs=rngs)

        def __call__(self, x):
            return self.head(jnp.where(self.mask, jnp.cos(x @ self.directions + self.phases), 0))

    ((_, frozen),) = build(dataset=RUN["dataset"], algorithm="local", models=Features).customization.frozen
    assert [*frozen.arrays] == ["mask", "phases"]


@pytest.mark.second_tier("training")
@pytest.mark.slow
def test_set_view_switches_a_layer_off_in_evaluation_and_a_constructor_may_read_constants():
    class Shift(nnx.Module):
        def __init__(self):
            self.is_active = True
            self.size = float(jnp.linspace(0, 6, 3)[1])

        def set_view(self, deterministic=None):
            self.is_active = not deterministic

        def __call__(self, x):
            return x + self.size * self.is_active

    def make(rngs):
        return nnx.Sequential(Shift(), nnx.Linear(WIDTH, CLASSES, rngs=rngs))

    start, run = (ddjax.train(**RUN, models=make, loss=cross_entropy, rounds=rounds) for rounds in (0, 1))
    before, after = (x.variables()["layers"][1] for x in (start, run))
    inputs, labels = map(np.concatenate, zip(*SHARES, strict=True))
    gradient = jax.grad(lambda p: cross_entropy((inputs + 3) @ p["kernel"] + p["bias"], labels).mean())(before)
    np.testing.assert_allclose(after["kernel"], descend(before, gradient)["kernel"], atol=1e-5)
    spread = build(
        dataset=RUN["dataset"], algorithm="dsgd", models=make, rounds=0, mesh=make_device_mesh(jax.devices()[:2])
    )
    assert len(spread.run()[0].score) == 2
    expected = cross_entropy(TEST[0] @ after["kernel"] + after["bias"], TEST[1]).mean()
    assert run.summary["test_loss_mean"] == pytest.approx(float(expected), abs=1e-5)


@pytest.mark.parametrize("is_bridged", [False, True])
def test_fp8_scales_are_refused(is_bridged):
    layer = linen.Dense(CLASSES, dot_general_cls=linen.Fp8DirectDotGeneralOp)
    with pytest.raises(InputError, match=r"FP8 scales .* use bfloat16"):
        build(dataset=RUN["dataset"], models=(lambda rngs: nnx.bridge.ToNNX(layer, rngs=rngs)) if is_bridged else layer)


@pytest.mark.second_tier("training")
@pytest.mark.slow
def test_muon_steps_on_a_built_in_model_as_on_its_matrices_in_the_layout_of_flax():
    optimizer = optax.contrib.muon(0.1)
    settings = {"dataset": RUN["dataset"], "algorithm": "local", "models": "mlp", "batch_size": 0, "verbose": False}
    start, run = (ddjax.train(**settings, optimizer=optimizer, seed=0, rounds=rounds) for rounds in (0, 1))
    before, after = (jax.tree.map(np.transpose, x.variables(0)) for x in (start, run))
    x, y = run.examples(SHARES[0][0]), SHARES[0][1]

    def loss(params):
        hidden = nnx.gelu(x @ params["hidden"]["kernel"] + params["hidden"]["bias"])
        return cross_entropy(hidden @ params["out"]["kernel"] + params["out"]["bias"], y).mean()

    updates, _ = optimizer.update(jax.grad(loss)(before), optimizer.init(before), before)
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, atol=1e-3), after, optax.apply_updates(before, updates))


@pytest.mark.second_tier("training")
@pytest.mark.slow
def test_a_device_with_a_feature_view_gets_examples_that_fit_its_variables():
    model = linen.Dense(CLASSES)
    run = ddjax.train(**RUN | {"algorithm": "local"}, models=model, feature_views=2, rounds=1)
    probabilities = jax.nn.softmax(model.apply(run.variables(1), run.examples(TEST[0], 1)))
    np.testing.assert_allclose(probabilities, run.predict(TEST[0], 1).iloc[:, -CLASSES:], atol=1e-5)
