"""Networks written in PyTorch, against PyTorch itself."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx

from ddjax.errors import InputError
from ddjax.learning import supervised_learner
from ddjax.learning.optimizers import build_optimizer
from ddjax.models import MODELS, build_model
from ddjax.models.parameters import by_name
from ddjax.settings.extensions import include_files

torch = pytest.importorskip("torch")
nn, F = torch.nn, torch.nn.functional


class Images(nn.Module):
    """Layers of networks for images, some changed in place."""

    def __init__(self, num_classes=3, in_channels=1):
        super().__init__()
        self.first = nn.Conv2d(in_channels, 8, 3, padding=1, padding_mode="reflect")
        self.norm = nn.BatchNorm2d(8)
        self.second = nn.Conv2d(8, 8, 3, stride=2, padding=2, dilation=2, groups=2, bias=False)
        self.groups = nn.GroupNorm(4, 8)
        self.depthwise = nn.Conv2d(8, 8, 3, groups=8)
        self.up = nn.ConvTranspose2d(8, 6, 3, stride=2, padding=1, output_padding=1)
        self.out = nn.Linear(6 * 9 + 8, num_classes)

    def forward(self, x):
        x = F.max_pool2d(F.relu(self.norm(self.first(x)), inplace=True), 3, 2, 1, ceil_mode=True)
        x += 0.1 * x.mean((2, 3), keepdim=True)
        x = self.groups(self.second(x))
        y = F.interpolate(F.avg_pool2d(x, 3, 1, 1), scale_factor=2, mode="bilinear")
        y = F.interpolate(
            F.interpolate(y, (5, 9), mode="bicubic", antialias=True), (8, 6), mode="bicubic", antialias=True
        )
        y = F.gelu(self.up(self.depthwise(y)))
        y = F.adaptive_avg_pool2d(y, (3, 3))
        return self.out(torch.cat([y.flatten(1), F.adaptive_avg_pool2d(x, 1).squeeze()], 1))


class Tokens(nn.Module):
    """Layers of networks for texts."""

    def __init__(self):
        super().__init__()
        self.table = nn.Embedding(20, 8, padding_idx=0)
        self.block = nn.TransformerEncoderLayer(8, 2, 16, dropout=0.0, batch_first=True)
        self.recurrent = nn.LSTM(8, 4, num_layers=2, bidirectional=True, batch_first=True)
        self.out = nn.Linear(8, 3)

    def forward(self, x):
        hidden = self.block(self.table(x), src_key_padding_mask=x == 0)
        states, (last, _) = self.recurrent(hidden)
        return states.mean(1), self.out(torch.einsum("lbh,blh->bh", last.repeat(2, 1, 2)[: x.shape[1]], states))


def converted(network, shape, tokens=False):
    """Convert a PyTorch module, whose parameters stay as they are."""
    return build_model(network, shape, 3, tokens=tokens)(nnx.Rngs(0))


@pytest.mark.slow
@pytest.mark.parametrize(("network", "shape"), [(Images, (12, 12)), (Tokens, (6,))])
def test_outputs_gradients_and_statistics_are_those_of_pytorch(network, shape):
    torch.manual_seed(0)
    theirs, tokens = network(), network is Tokens
    ours = converted(theirs, shape, tokens)
    rng = np.random.default_rng(0)
    x = rng.integers(1, 20, (5, *shape)) if tokens else rng.normal(size=(5, *shape)).astype("float32")
    y = torch.from_numpy(x) if tokens else torch.from_numpy(x)[:, None]

    def loss(module, x):
        return (module(x) ** 2).sum()

    gradients = by_name(nnx.to_pure_dict(nnx.jit(nnx.grad(loss))(ours, x)))
    out = theirs.train()(y)
    (out[-1] if tokens else out).square().sum().backward()
    for name, parameter in theirs.named_parameters():
        np.testing.assert_allclose(gradients[name], parameter.grad, rtol=1e-3, atol=1e-4, err_msg=name)
    theirs.eval(), ours.eval()
    expected, predict = theirs(y)[-1] if tokens else theirs(y), nnx.jit(lambda module, x: module(x))
    np.testing.assert_allclose(predict(ours, x), expected.detach(), rtol=1e-4, atol=1e-5)
    np.testing.assert_allclose(predict(ours, x[:1]), expected[:1].detach(), rtol=1e-4, atol=1e-5)


class Drawn(nn.Module):
    """Parameters that are drawn in several ways, and one that is loaded."""

    def __init__(self, width):
        super().__init__()
        self.orthogonal = nn.Linear(300, 40)
        nn.init.orthogonal_(self.orthogonal.weight, gain=2)
        self.rows = nn.Embedding(400, 30, padding_idx=1)
        self.scaled = nn.Parameter(1 + 0.02 * torch.randn(3, 4000))
        self.partly = nn.Parameter(torch.ones(2, 5000))
        nn.init.uniform_(self.partly[1], 3, 5)
        self.loaded = nn.Linear(width, 3)
        self.loaded.load_state_dict({"weight": torch.arange(3.0 * width).reshape(3, width), "bias": torch.ones(3)})

    def forward(self, x):
        return self.loaded(x)


@pytest.mark.second_tier("training")
def test_devices_start_as_the_constructor_draws():
    make = build_model(lambda: Drawn(5), (5,), 3)
    one, other = (by_name(nnx.to_pure_dict(nnx.state(make(nnx.Rngs(seed))))) for seed in (0, 1))
    weight = one["orthogonal.weight"]
    np.testing.assert_allclose(weight @ weight.T, 4 * np.eye(40), atol=1e-4)
    assert np.abs(one["orthogonal.bias"]).max() <= 300**-0.5
    assert not one["rows.weight"][1].any()
    for values, mean, deviation in (
        (np.delete(one["rows.weight"], 1, 0), 0, 1),
        (one["scaled"], 1, 0.02),
        (one["partly"][0], 1, 0),
        (one["partly"][1], 4, 2 / 12**0.5),
    ):
        np.testing.assert_allclose((values.mean(), values.std()), (mean, deviation), atol=0.03)
    np.testing.assert_array_equal(one["loaded.weight"], np.arange(15.0).reshape(3, 5))
    same = {name for name in one if (one[name] == other[name]).all()}
    assert same == {"loaded.weight", "loaded.bias"}


class Branches(nn.Module):
    def __init__(self):
        super().__init__()
        self.out = nn.Linear(4, 3)

    def forward(self, x):
        if x.mean() > 0:
            return self.out(x)
        return -self.out(x)


class Spectral(Branches):
    def forward(self, x):
        return self.out(torch.fft.fft(x).real)


@pytest.mark.parametrize(
    ("network", "shape", "message"),
    [
        (Branches, (4,), r"test_torch.py, line \d+ \(if x.mean\(\) > 0:\): the program depends on values"),
        (lambda: Drawn(4), (5,), r"test_torch.py, line \d+ .*fails for inputs \[3, 5\]"),
        (
            Spectral,
            (4,),
            r"test_torch.py, line \d+ \(return self.out\(torch.fft.fft\(x\).real\)\): ddjax does not support",
        ),
        (nn.ReLU, (4,), r"model 'ReLU' gives \[B, 4\], but one output must be \[B, 3\]"),
        (nn.Linear, (4,), r"model 'Linear' needs the argument 'in_features'; write a function"),
        (lambda: {}, (4,), "returns dict, not a module"),
    ],
)
def test_what_cannot_be_converted_is_refused_with_its_line(network, shape, message, capfd):
    with pytest.raises(InputError, match=message):
        converted(network, shape)
    assert capfd.readouterr().err == ""


@pytest.mark.second_tier("training")
def test_networks_of_a_file_are_models(tmp_path):
    """Classes and functions in PyTorch and Flax, but not a name that the file registers itself."""
    content = """
from flax import nnx
from torch import nn
from ddjax.learning import supervised_learner
from ddjax.learning.optimizers import build_optimizer
from ddjax.models import MODELS, ModelEntry

class Small(nn.Module):
    def __init__(self, width=4, num_classes=10):
        super().__init__()
        self.out = nn.Sequential(nn.Flatten(), nn.Linear(64, width), nn.ReLU(), nn.Linear(width, num_classes))
    def forward(self, x):
        return self.out(x)

def wide():
    return Small(9, 3)

class Flat(nnx.Module):
    def __init__(self, num_classes, rngs):
        self.out = nnx.Linear(64, num_classes, rngs=rngs)
    def __call__(self, x):
        return self.out(x.reshape(len(x), -1))

MODELS.add(ModelEntry("Mine", lambda shape, outputs, activation, rngs: Flat(outputs, rngs)))
Mine = Flat
"""
    (tmp_path / "net.py").write_text(content, "utf-8")
    include_files([str(tmp_path / "net.py")])
    sizes = {"Small": 64 * 4 + 4 + 4 * 3 + 3, "wide": 64 * 9 + 9 + 9 * 3 + 3, "Flat": 64 * 3 + 3, "Mine": 64 * 3 + 3}
    for name, size in sizes.items():
        make = build_model(name, (8, 8), 3)
        state = nnx.to_pure_dict(nnx.state(make(nnx.Rngs(0))))
        assert sum(leaf.size for leaf in by_name(state).values()) == size
    assert not MODELS["Small"].convolutional


class Chance(nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.ones(3))

    def forward(self, x):
        x = F.scaled_dot_product_attention(*[x[:, None]] * 3, dropout_p=0.5 * self.training)[:, 0]
        return F.dropout(x, 0.25, self.training) * self.weight


@pytest.mark.second_tier("training")
def test_dropout_draws_in_training_only():
    ours = converted(Chance, (3,))
    x = np.full((4000, 3), 3, "float32")
    values, counts = np.unique(np.asarray(ours(x)), return_counts=True)
    np.testing.assert_allclose(values, [0, 8], rtol=1e-6)
    np.testing.assert_allclose(counts / 12000, [1 - 0.5 * 0.75, 0.5 * 0.75], atol=0.03)
    ours.eval()
    np.testing.assert_allclose(ours(x), x)


class Block(nn.Module):
    """Block of ResNet-18 (He et al. 2016)."""

    def __init__(self, inputs, outputs, stride):
        super().__init__()
        self.conv1, self.bn1 = nn.Conv2d(inputs, outputs, 3, stride, 1, bias=False), nn.BatchNorm2d(outputs)
        self.conv2, self.bn2 = nn.Conv2d(outputs, outputs, 3, 1, 1, bias=False), nn.BatchNorm2d(outputs)
        self.relu, self.downsample = nn.ReLU(inplace=True), None
        if inputs != outputs:
            self.downsample = nn.Sequential(nn.Conv2d(inputs, outputs, 1, stride, bias=False), nn.BatchNorm2d(outputs))

    def forward(self, x):
        y = self.bn2(self.conv2(self.relu(self.bn1(self.conv1(x)))))
        y += x if self.downsample is None else self.downsample(x)
        return self.relu(y)


def resnet():
    """The stem, and a block of each kind: with the channels of the one before, and with twice as many."""
    stem = nn.Conv2d(3, 4, 3, 1, 1, bias=False), nn.BatchNorm2d(4), nn.ReLU(inplace=True)
    blocks = Block(4, 4, 1), Block(4, 8, 2)
    return nn.Sequential(*stem, *blocks, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(8, 3))


@pytest.mark.second_tier("training")
def test_ten_steps_of_a_resnet_are_those_of_pytorch(float64):
    """With momentum, weight decay and BatchNorm, in double precision, because rounding errors grow."""
    torch.manual_seed(0)
    theirs = resnet()
    learner = supervised_learner(
        build_model(theirs, (16, 16, 3), 3), build_optimizer("momentum", lambda count: 0.05, 5e-4)
    )
    device = learner.init(jax.random.key(0))
    theirs.double().train()
    optimizer = torch.optim.SGD(theirs.parameters(), 0.05, momentum=0.9, weight_decay=5e-4)
    rng = np.random.default_rng(0)

    @jax.jit
    def step(device, x, y):
        return learner.update(device, learner.gradient(jax.random.key(0), device.params, (x, y, None))[0])

    for _ in range(10):
        x, y = rng.normal(size=(6, 16, 16, 3)), rng.integers(0, 3, 6)
        device = step(device, x, y)
        optimizer.zero_grad()
        F.cross_entropy(theirs(torch.from_numpy(x).permute(0, 3, 1, 2)), torch.from_numpy(y)).backward()
        optimizer.step()
    ours = by_name(device.params)
    for name, expected in theirs.state_dict().items():
        if not name.endswith("num_batches_tracked"):
            np.testing.assert_allclose(ours[name], expected, rtol=1e-7, atol=1e-9, err_msg=name)
    expected = theirs.eval()(torch.from_numpy(x).permute(0, 3, 1, 2)).softmax(1).detach()
    np.testing.assert_allclose(learner.predict(device, x), expected, rtol=1e-7)


def test_a_network_that_two_files_define_is_refused_if_it_is_used(tmp_path):
    for name in ("one.py", "two.py"):
        (tmp_path / name).write_text(f"# {name}\nfrom torch import nn\n\nclass Twice(nn.Linear):\n    pass\n", "utf-8")
    include_files([str(tmp_path / "one.py"), str(tmp_path / "two.py")])
    with pytest.raises(InputError, match="several included files define 'Twice'"):
        build_model("Twice", (4,), 3)(nnx.Rngs(0))


@pytest.mark.second_tier("extensions")
@pytest.mark.slow
def test_batch_norm_without_running_statistics_is_refused():
    def network():
        return nn.Sequential(nn.BatchNorm1d(4, track_running_stats=False), nn.Linear(4, 3))

    learner = supervised_learner(build_model(network, (4,), 3), build_optimizer("sgd", lambda count: 0.1))
    params = learner.init(jax.random.key(0)).params
    with pytest.raises(InputError, match="leave out track_running_stats=False"):
        learner.gradient(jax.random.key(0), params, (jnp.ones((5, 4)), jnp.zeros(5, int), None))
