"""Habits of PyTorch networks, and the check of every conversion, against PyTorch itself."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx

from ddjax.errors import InputError
from ddjax.extensions.pytorch.values import OPERATIONS, to_torch_order
from ddjax.models import MODELS, build_model
from ddjax.models.modules import module_entry
from ddjax.models.parameters import by_name
from ddjax.settings.extensions import include_files

torch = pytest.importorskip("torch")
nn, F = torch.nn, torch.nn.functional


def convert(network, shape, tokens=False):
    return build_model(network, shape, 3, tokens=tokens)(nnx.Rngs(0))


def parameters(model):
    return by_name(nnx.to_pure_dict(nnx.state(model, nnx.Param)))


def assert_like_pytorch(theirs, x):
    """Compare the outputs and gradients of training, on inputs other than those of the check in the conversion."""
    ours = convert(theirs, x.shape[1:], x.dtype.kind == "i")
    loss, gradients = nnx.jit(nnx.value_and_grad(lambda model, x: jnp.sin(model(x)).sum()))(ours, x)
    outputs = theirs(torch.from_numpy(x))
    expected = (outputs[-1] if isinstance(outputs, tuple) else outputs).sin().sum()
    expected.backward()
    np.testing.assert_allclose(loss, expected.item(), rtol=1e-4)
    gradients = by_name(nnx.to_pure_dict(gradients))
    for name, parameter in theirs.named_parameters():
        right = 0 if parameter.grad is None else parameter.grad
        np.testing.assert_allclose(gradients[name], right, rtol=1e-3, atol=1e-5, err_msg=name)


def normal(*shape):
    return np.random.default_rng(0).normal(size=shape).astype("float32")


@pytest.fixture(autouse=True)
def _seeded():
    torch.manual_seed(0)


class Around(nn.Module):
    """Applies a function that returns `width` columns between two layers."""

    def __init__(self, between, width=6):
        super().__init__()
        self.body, self.between, self.head = nn.Linear(6, 6, bias=False), between, nn.Linear(width, 3)

    def forward(self, x):
        return self.head(self.between(self.body(x)))


@pytest.mark.second_tier("training")
def test_activations_and_norms_have_the_slopes_of_pytorch_also_at_their_kinks():
    names = (
        "ELU CELU SELU GELU SiLU Mish ReLU ReLU6 LeakyReLU Hardtanh Hardsigmoid Hardswish Hardshrink Softshrink "
        "Tanhshrink Softplus Softsign LogSigmoid"
    )
    functions = [getattr(nn, name)() for name in names.split()] + [
        nn.Hardtanh(0, 1),
        nn.Threshold(1, 2),
        torch.abs,
        lambda x: x.clamp(0, 1),
        lambda x: x.clamp(torch.zeros(6), torch.ones(6)),
        lambda x: x.norm(dim=1, keepdim=True) + x.norm(1, 1, True) + x.norm(3, 1, True) + x.std(1, keepdim=True) + x,
        lambda x: x.max(1, keepdim=True)[0] + x,
    ]
    network = Around(lambda x: torch.cat([function(x) for function in functions], 1), 6 * len(functions))
    nn.init.eye_(network.body.weight)
    network.body.bias = nn.Parameter(torch.zeros(6))
    assert_like_pytorch(network, np.array([[-3, -1, 0, 1, 3, 6], [0] * 6, [-7, -0.5, 0.5, 0.2, 2, 2]], "float32"))


class StraightThrough(torch.autograd.Function):
    @staticmethod
    def forward(context, x, factor):
        context.save_for_backward(x)
        context.factor = factor
        return x.sign()

    @staticmethod
    def backward(context, gradient):
        gradient = gradient.clamp(-0.2, 0.2)
        gradient[context.saved_tensors[0].abs() > 1] = 0
        return context.factor * gradient, None


class Reverse(torch.autograd.Function):
    forward = staticmethod(lambda x: 2 * x)
    setup_context = staticmethod(lambda context, inputs, output: context.save_for_backward(output))
    backward = staticmethod(lambda context, gradient: -gradient * context.saved_tensors[0])


binarize, reverse = StraightThrough.apply, Reverse.apply


def change_gradients(x):
    with torch.no_grad():
        scale = x.abs().mean(1, keepdim=True)
        constant = reverse(x)
    x = x + reverse(x) - Reverse.apply(x) / 2 + constant
    return torch.cat([x / scale + (x * x).data, binarize(x, -2.0), x.new_zeros(x.size(0), 1)], 1)


@pytest.mark.second_tier("extensions")
@pytest.mark.slow
def test_no_grad_and_a_custom_backward_shape_the_gradients():
    assert_like_pytorch(Around(change_gradients, 13), 2 * normal(5, 6))


@pytest.mark.second_tier("training")
@pytest.mark.parametrize("between", [lambda x: x.view(len(x), -1), lambda x: 2 * x if x.size(0) > 4 else x])
def test_a_program_may_depend_on_the_batch_size(between):
    assert_like_pytorch(Around(between), normal(5, 6))


class AuxiliaryHead(nn.Module):
    """Has a kernel that BatchNorm standardizes, as NFNet does, and a second head in training, as GoogLeNet does."""

    def __init__(self):
        super().__init__()
        self.kernel = nn.Parameter(torch.randn(4, 6))
        self.head, self.side = nn.utils.parametrizations.weight_norm(nn.Linear(4, 3)), nn.Linear(4, 3)

    def forward(self, x):
        x = F.linear(x, F.batch_norm(self.kernel[None], None, None, training=True)[0])
        return (self.side(x), self.head(x)) if self.training else self.head(x)


@pytest.mark.second_tier("extensions")
@pytest.mark.slow
def test_the_output_of_evaluation_mode_is_trained():
    assert_like_pytorch(AuxiliaryHead(), normal(5, 6))


class Packed(nn.Module):
    def __init__(self):
        super().__init__()
        self.words, self.bags = nn.Embedding(9, 4), nn.EmbeddingBag(9, 4, padding_idx=0)
        self.cells, self.head = nn.LSTM(4, 2, batch_first=True, bidirectional=True), nn.Linear(4, 3)

    def forward(self, ids):
        x = self.words(ids)[:, None]
        x = F.scaled_dot_product_attention(x, x, x, (ids > 0)[:, None, None])[:, 0]
        lengths = (ids > 0).sum(1).clamp(min=1)
        outputs, (_, cell) = self.cells(nn.utils.rnn.pack_padded_sequence(x, lengths, True, enforce_sorted=False))
        outputs, _ = nn.utils.rnn.pad_packed_sequence(outputs, True, 0.5, total_length=ids.size(1))
        return self.head(outputs.mean(1) + torch.cat([*cell], 1) + self.bags(ids))


@pytest.mark.second_tier("extensions")
@pytest.mark.slow
def test_packed_sequences_and_masks_skip_padding_also_of_an_empty_text():
    assert_like_pytorch(Packed(), np.array([[1, 2, 0, 0], [0, 0, 0, 0], [3, 8, 5, 7], [4, 4, 6, 0], [2, 0, 0, 0]]))


@pytest.mark.parametrize(
    ("name", "arguments"),
    [
        ("max_pool2d", ([2, 3], [2, 2], [0, 1])),
        ("max_pool2d", ([5, 40],)),
        ("max_pool2d", ([5, 9], [2, 3], [2, 1], [1, 2], True)),
        ("adaptive_max_pool2d", ([4, 17],)),
        ("avg_pool2d", ([5, 40],)),
        ("avg_pool2d", ([5, 9], [2, 3], [2, 1], True, False)),
        ("adaptive_avg_pool2d", ([4, 17],)),
    ],
)
def test_pools_equal_those_of_pytorch_and_do_not_grow_with_their_windows(name, arguments):
    def pool(x):
        pooled = to_torch_order(OPERATIONS[f"{name}.default"](x, *arguments))
        return pooled[0] if isinstance(pooled, list) else pooled

    x = torch.from_numpy(normal(2, 2, 11, 40).round()).requires_grad_()  # with many ties
    expected = getattr(F, name)(x, *arguments)
    expected.square().sum().backward()
    values = x.detach().numpy()
    np.testing.assert_allclose(jax.jit(pool)(values), expected.detach(), atol=1e-6)
    np.testing.assert_allclose(jax.jit(jax.grad(lambda x: jnp.square(pool(x)).sum()))(values), x.grad, atol=1e-6)
    assert len(jax.make_jaxpr(pool)(values).eqns) < 40


@pytest.mark.second_tier("training")
def test_a_mistranslation_is_refused_with_the_first_layer_that_differs(monkeypatch):
    monkeypatch.setitem(OPERATIONS, "tanh.default", lambda x: jnp.tanh(1.001 * x))
    layers = nn.Linear(6, 6), nn.BatchNorm1d(6), nn.Dropout(), nn.Tanh(), nn.Linear(6, 3), nn.Tanh()
    with pytest.raises(InputError, match=r"outputs in evaluation mode first differ in layer '3' \(Tanh\)"):
        convert(nn.Sequential(*layers), (6,))


@pytest.mark.second_tier("extensions")
def test_a_hook_that_changes_gradients_is_refused_even_behind_weights_of_zero():
    def reverse(x):
        if x.requires_grad:
            x.register_hook(torch.neg)
        return x

    network = Around(reverse)
    nn.init.zeros_(network.head.weight)
    with pytest.raises(InputError, match=r"the backward pass first differs at the gradient of 'body\.weight'"):
        convert(network, (6,))


@pytest.mark.second_tier("extensions")
@pytest.mark.slow
def test_the_check_accepts_randomness_and_dependence_on_the_dtype_and_leaves_the_module_as_it_is():
    class Noise(nn.Module):
        def forward(self, x):
            x = 1e-4 * x.float()
            return x * torch.rand(x.size(0), 1).add(0.5).floor() + 1e-4 * torch.randn_like(x) if self.training else x

    network = Around(nn.Sequential(nn.BatchNorm1d(6), nn.Dropout(), nn.RReLU(), Noise(), nn.RMSNorm(6))).eval()
    before, seed = {name: value.clone() for name, value in network.state_dict().items()}, torch.get_rng_state()
    with jax.default_matmul_precision("bfloat16"):
        convert(network, (6,))
    torch.testing.assert_close(dict(network.state_dict()), before, rtol=0, atol=0)
    assert torch.equal(torch.get_rng_state(), seed)
    assert not any(part.training or "forward" in vars(part) for part in network.modules())


@pytest.mark.second_tier("training")
def test_the_check_accepts_random_slopes_in_a_module_that_runs_only_in_float32():
    class Slopes(nn.RReLU):
        def forward(self, x):
            assert x.dtype == torch.float32
            return super().forward(x) + torch.rrelu(x, 0.5, 0.9, self.training)

    theirs, x = Around(Slopes()).eval(), normal(5, 6)
    ours = convert(theirs, (6,))
    ours.eval()
    np.testing.assert_allclose(ours(x), theirs(torch.from_numpy(x)).detach(), atol=1e-6)


class Signals(nn.Module):
    def __init__(self, n_channels, num_channels=8):
        super().__init__()
        self.conv, self.head = nn.Conv1d(n_channels, num_channels, 3), nn.LazyLinear(3)

    def forward(self, x):
        return self.head(self.conv(x).mean(2))


@pytest.mark.second_tier("training")
def test_a_constructor_gets_the_channels_of_a_signal_and_keeps_its_width():
    make = build_model(Signals, (2, 10), 3)
    ours, other = make(nnx.Rngs(0)), parameters(make(nnx.Rngs(1)))
    theirs, x = Signals(2), normal(5, 2, 10)
    theirs.load_state_dict({name: torch.tensor(np.array(value)) for name, value in parameters(ours).items()})
    np.testing.assert_allclose(ours(x), theirs(torch.from_numpy(x)).detach(), atol=1e-6)
    assert (other["head.weight"] != parameters(ours)["head.weight"]).all()


def tokens_of_two_kinds():
    return nn.Sequential(nn.Embedding(2, 1), nn.Flatten(), nn.Linear(6, 3))


@pytest.mark.parametrize(
    ("network", "shape", "message"),
    [
        (lambda num_channels: Signals(2, num_channels), (2, 10), "needs the argument 'num_channels'"),
        (lambda: nn.Sequential(nn.Conv1d(2, 4, 3), nn.Linear(5, 3)), (2, 10), r"fails for inputs \[3, 2, 10\]"),
        (tokens_of_two_kinds, (6,), "an embedding needs token ids.*add the array vocabulary_size"),
        (lambda: nn.Linear(6), (6,), r"<lambda>\(\) fails: TypeError"),
    ],
)
def test_a_network_that_does_not_suit_the_data_is_refused(network, shape, message):
    with pytest.raises(InputError, match=message):
        convert(network, shape)


@pytest.mark.second_tier("training")
def test_an_id_beyond_an_embedding_gives_no_number():
    outputs = convert(tokens_of_two_kinds, (6,), tokens=True)(jnp.array([[1] * 6, [2] * 6]))
    np.testing.assert_array_equal(np.isnan(outputs).all(1), [False, True])


def test_entries_call_nothing_when_they_are_compared_or_shown(tmp_path):
    (tmp_path / "net.py").write_text(
        "def main():\n    raise SystemExit\n\ndef other():\n    raise SystemExit\n", "utf-8"
    )
    include_files([str(tmp_path / "net.py")])
    assert MODELS["other"] in MODELS.additions()
    assert len({*MODELS.additions()}) == len(MODELS.additions())
    assert "main" in repr(MODELS.entries())


def test_a_constructor_that_changes_its_own_default_is_refused():
    def growing(num_classes, widths=[]):  # noqa: B006
        widths.append(num_classes)
        return nn.Sequential(*(nn.Linear(width, width) for width in widths))

    with pytest.raises(InputError, match=r"has 2 parameter tensors at first, and 4 when it is called again"):
        _ = module_entry(growing).convolutional
