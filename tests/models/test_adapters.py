"""Adapters of pretrained networks, against PyTorch and `peft`."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from ddjax.errors import InputError
from ddjax.learning import supervised_learner
from ddjax.models import build_model, by_name

torch = pytest.importorskip("torch")
peft = pytest.importorskip("peft")
transformers = pytest.importorskip("transformers")
SMALL = {"vocab_size": 30, "n_embd": 8, "n_layer": 1, "n_head": 2, "n_positions": 12, "bos_token_id": 0}


class Classifier(torch.nn.Module):
    """A small GPT-2 with weights that are always the same, and a new last layer."""

    def __init__(self, num_classes=3):
        super().__init__()
        config = transformers.GPT2Config(**SMALL, eos_token_id=0, resid_pdrop=0, embd_pdrop=0, attn_pdrop=0)
        self.network = transformers.GPT2Model(config)
        rng = np.random.default_rng(0)
        weights = {n: torch.from_numpy(rng.normal(0, 0.3, t.shape)) for n, t in self.network.state_dict().items()}
        self.network.load_state_dict(weights)
        self.out = torch.nn.Linear(8, num_classes)

    def forward(self, x):
        return self.out(self.network(x).last_hidden_state.mean(1))


@pytest.mark.second_tier("training")
def test_gradients_of_adapters_are_those_of_peft():
    learner = supervised_learner(build_model(Classifier, (7,), 3, tokens=True, adapters="lora:2"), optax.sgd(1.0))
    rng = np.random.default_rng(1)
    params = jax.tree.map(
        lambda leaf: jnp.asarray(rng.normal(0, 0.3, leaf.shape), leaf.dtype), learner.init(jax.random.key(0)).params
    )
    named = by_name(params)
    config = peft.LoraConfig(r=2, target_modules=["c_attn"], modules_to_save=["out"], fan_in_fan_out=True)
    theirs = peft.get_peft_model(Classifier(), config)
    trained = {
        name.removeprefix("base_model.model.").replace("out.modules_to_save.default", "out"): parameter
        for name, parameter in theirs.named_parameters()
        if parameter.requires_grad
    }
    assert trained.keys() == named.keys()
    with torch.no_grad():
        for name, parameter in trained.items():
            parameter.copy_(torch.tensor(np.asarray(named[name])))
    x, y = rng.integers(0, 30, (5, 7)), rng.integers(0, 3, 5)
    loss = torch.nn.functional.cross_entropy(theirs(torch.from_numpy(x)), torch.from_numpy(y))
    loss.backward()
    gradient, info = jax.jit(learner.gradient)(jax.random.key(0), params, (jnp.asarray(x), jnp.asarray(y), None))
    np.testing.assert_allclose(info.loss, loss.item(), rtol=1e-5)
    for name, value in by_name(gradient).items():
        np.testing.assert_allclose(value, trained[name].grad, rtol=1e-3, atol=1e-5, err_msg=name)


def load(module):
    """Replace the random parameters of a module, as a constructor does that loads pretrained weights."""
    rng = np.random.default_rng(0)
    with torch.no_grad():
        for parameter in module.parameters():
            parameter.copy_(torch.from_numpy(rng.normal(0, 0.3, parameter.shape)))
    return module


class Awkward(torch.nn.Module):
    """Pretrained layers that `peft` alone does not adapt, or not so that the adapters can be merged."""

    def __init__(self):
        super().__init__()
        nn = torch.nn
        self.images = load(
            nn.Sequential(nn.Conv2d(1, 4, 1), nn.Conv2d(4, 4, 3, groups=4), nn.Conv2d(4, 4, 1, groups=2))
        )
        self.signals = load(nn.Conv1d(4, 4, 1))
        self.encoder = load(nn.TransformerEncoderLayer(4, 2, 8, 0.0, batch_first=True))
        self.cross = load(nn.MultiheadAttention(4, 2, kdim=2, vdim=2, batch_first=True))
        self.first, self.second, self.twice, self.read = (load(nn.Linear(4, 4)) for _ in range(4))
        self.second.weight = self.first.weight
        self.again = nn.Sequential(self.twice)
        self.register_buffer("projection", torch.randn(4, 4))
        self.out = nn.Linear(4, 3)

    def forward(self, x):
        x = self.encoder(self.signals(self.images(x).flatten(2)).mT)
        x = (x + self.cross(x, x[..., :2], x[..., 2:])[0]).mean(1)
        x = self.again(self.twice(self.second(self.first(x).tanh())).tanh())
        return self.out(x @ self.read.weight @ self.projection)


def nested():
    """The name of the layer `1` is a suffix of that of the activation `0.1`."""
    nn = torch.nn
    return nn.Sequential(nn.Sequential(load(nn.Linear(4, 4)), nn.Tanh()), load(nn.Linear(4, 4)), nn.Linear(4, 3))


@pytest.mark.second_tier("training")
@pytest.mark.parametrize(
    ("make", "shape", "adapters"), [(Awkward, (4, 4), 15), (Classifier, (7,), 1), (nested, (4,), 2)]
)
def test_every_adapter_learns_and_merges_into_the_plain_network(make, shape, adapters):
    from ddjax.extensions.pytorch.state_dict import complete_state_dict

    tokens, rng = make is Classifier, np.random.default_rng(1)
    learner = supervised_learner(build_model(make, shape, 3, tokens=tokens, adapters="lora:3"), optax.sgd(1.0))
    shapes = jax.eval_shape(learner.init, jax.random.key(0)).params
    params = jax.tree.map(lambda leaf: rng.normal(0, 0.2, leaf.shape).astype(leaf.dtype), shapes)
    x = rng.integers(0, 30, (5, *shape)) if tokens else rng.normal(size=(5, *shape)).astype(np.float32)
    gradient, _ = jax.jit(learner.gradient)(jax.random.key(0), params, (x, np.arange(5) % 3, None))
    assert sum("lora_B" in name and leaf.any() for name, leaf in by_name(gradient).items()) == adapters
    torch.manual_seed(0)
    state, network = complete_state_dict(make(), by_name(params)), make().eval()
    network.load_state_dict(state)
    expected = network(torch.from_numpy(x[:, None] if len(shape) == 2 else x)).detach()
    np.testing.assert_allclose(jax.jit(learner.outputs)(params, x), expected, rtol=1e-4, atol=1e-5)


def test_networks_without_pretrained_weights_have_no_adapters():
    with pytest.raises(InputError, match="starts with random weights"):
        build_model(lambda: torch.nn.Linear(4, 3), (4,), 3, adapters="lora:2")(None)
    with pytest.raises(InputError, match="'mlp' is not one"):
        build_model("mlp", (4,), 3, adapters="lora:2")
