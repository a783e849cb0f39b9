"""The cache of converted PyTorch modules: what it saves, and that no change of a module goes unnoticed."""

import jax
import numpy as np
import pytest
from flax import nnx

from ddjax.errors import InputError
from ddjax.models import build_model
from ddjax.models.parameters import by_name

torch = pytest.importorskip("torch")
nn, F = torch.nn, torch.nn.functional

from ddjax.extensions.pytorch import export  # noqa: E402
from ddjax.extensions.pytorch.fingerprint import fingerprint_module  # noqa: E402

OPTIONS = {}  # stands for anything outside a module, such as the environment or a file


class Net(nn.Module):
    def __init__(self, between=torch.relu):
        super().__init__()
        self.body, self.norm, self.head = nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Linear(4, 4)
        self.register_buffer("shift", torch.zeros(4))
        self.between, self.factor = between, torch.ones(4)

    def forward(self, x):
        x = x.view(x.size(0), -1)
        return self.head(self.between(self.norm(self.body(x) + self.shift))) * self.factor


def fingerprints(module):
    return [fingerprint_module(module, training, torch.ones(3, 4)) for training in (True, False)]


def without_gradients(x):
    with torch.set_grad_enabled(OPTIONS["value"]):
        scale = x.abs().mean()
    return x * scale.requires_grad_()


@pytest.mark.parametrize(
    ("between", "first", "second"),
    [
        (lambda x: F.leaky_relu(x, OPTIONS["value"]), 0.1, 0.2),
        (lambda x: OPTIONS["value"](x), torch.sin, torch.cos),
        (lambda x: [x.sin(), x.cos()][OPTIONS["value"]], 0, 1),
        (lambda x: x * torch.from_numpy(OPTIONS["value"]), np.ones(4, "float32"), np.arange(4, dtype="float32")),
        (lambda x: x[:, OPTIONS["value"]], [0, 1, 2, 3], [1, 0, 2, 3]),
        (without_gradients, True, False),
        # With three examples, these pairs compute the same.
        (lambda x: 2 * x if x.size(0) > OPTIONS["value"] else x, 100, 10),
        (lambda x: 2 * x if OPTIONS["value"] < x.shape[0] + 1 else x, 100, 10),
        (lambda x: x + x.numel() // OPTIONS["value"], 100, 20),
        (lambda x: x / (x.size(0), 3)[OPTIONS["value"]], 0, 1),
    ],
)
def test_a_change_outside_the_module_changes_its_fingerprints(between, first, second, monkeypatch):
    results = []
    for value in (first, first, second):
        monkeypatch.setitem(OPTIONS, "value", value)
        results.append(fingerprints(Net(between)))  # with other parameters each time
    assert all(results[0] + results[2])
    assert results[0] == results[1]
    assert set(results[0]).isdisjoint(results[2])


@pytest.mark.parametrize(
    "change",
    [
        lambda net: net.shift.add_(1),
        lambda net: net.factor.add_(1),
        lambda net: setattr(net.norm, "momentum", 0.2),
        lambda net: setattr(net.head, "weight", net.body.weight),
        lambda net: net.body.requires_grad_(False),
        lambda net: net.body.register_forward_hook(lambda layer, inputs, output: 2 * output),
        lambda net: setattr(net, "between", lambda x: torch.relu(x) if 0.5 * x.size(0) < 9 else x),
    ],
)
def test_a_change_of_the_module_changes_its_fingerprints(change):
    net = Net(lambda x: torch.relu(x) if 0.5 * x.size(0) < 8 else x)
    before = fingerprints(net)
    assert fingerprints(net) == before  # so a call leaves the running statistics as they are
    change(net)
    after = fingerprints(net)
    assert all(before + after)
    assert set(before).isdisjoint(after)


class Reversed(torch.autograd.Function):
    @staticmethod
    def forward(context, x):
        return x.clone()

    @staticmethod
    def backward(context, gradient):
        return -gradient


def hooked(x):
    x.register_hook(torch.neg)
    return x


def with_backward_hook():
    layer = nn.Tanh()
    layer.register_full_backward_hook(lambda layer, inputs, outputs: (-inputs[0],))
    return layer


@pytest.mark.parametrize(
    "between",
    [Reversed.apply, hooked, with_backward_hook(), lambda x: x[9], lambda x: x if x.isfinite().all() else 0 * x],
)
def test_a_module_that_one_call_cannot_describe_has_no_fingerprint(between):
    assert fingerprints(Net(between)) == [None, None]


def test_the_modes_have_one_fingerprint_only_if_they_compute_the_same():
    assert len(set(fingerprints(nn.Sequential(nn.Linear(4, 4), nn.ReLU())))) == 1
    assert len(set(fingerprints(nn.Sequential(nn.Linear(4, 4), nn.Dropout())))) == 2


@pytest.fixture
def cache(tmp_path, monkeypatch):
    """An empty folder for converted modules."""
    find = export.find_cache_file
    monkeypatch.setattr(export, "find_cache_file", lambda *key: tmp_path / find(*key).name)
    return tmp_path


def assert_trains_like_pytorch(module):
    x = np.random.default_rng(0).normal(size=(7, 4)).astype("float32")
    model = build_model(module, (4,), 4)(nnx.Rngs(0))
    np.testing.assert_allclose(model(jax.numpy.asarray(x)), module(torch.from_numpy(x)).detach(), atol=1e-5)
    statistics = by_name(nnx.to_pure_dict(nnx.state(model, nnx.BatchStat)))
    np.testing.assert_allclose(statistics["norm.running_var"], module.norm.running_var, atol=1e-5)


@pytest.mark.second_tier("training")
def test_a_stored_conversion_takes_new_parameters_and_a_damaged_one_is_replaced(cache, monkeypatch):
    torch.manual_seed(0)
    assert_trains_like_pytorch(Net())
    (path,) = cache.iterdir()
    with monkeypatch.context() as patch:
        patch.delattr(export, "_export_program")
        patch.delattr(export, "verify_conversion")
        assert_trains_like_pytorch(Net())
    damaged = path.read_bytes().replace(b"running_var", b"running_bar")
    path.write_bytes(damaged)
    assert_trains_like_pytorch(Net())
    assert path.read_bytes() != damaged


@pytest.mark.second_tier("extensions")
@pytest.mark.slow
def test_a_refused_conversion_is_not_stored(cache, monkeypatch):
    monkeypatch.setitem(export.OPERATIONS, "relu.default", lambda x: x)
    with pytest.raises(InputError, match="cannot be converted"):
        build_model(nn.Sequential(nn.Linear(4, 4), nn.ReLU()), (4,), 4)(nnx.Rngs(0))
    assert not [*cache.iterdir()]


def test_a_fingerprint_leaves_the_tensors_of_a_shared_layer_in_place():
    layer = nn.Sequential(nn.Linear(3, 3), nn.BatchNorm1d(3))
    module = nn.Sequential(layer, layer)
    before = [*module.parameters(), *module.buffers()]
    assert fingerprint_module(module, True, torch.rand(3, 3))
    assert all(a is b for a, b in zip(before, [*module.parameters(), *module.buffers()], strict=True))
