"""The loss of models that predict next tokens, and a run with such models."""

import json

import jax
import numpy as np
import optax
import pytest
from testlib.small import jit

import ddjax
from ddjax.errors import InputError
from ddjax.experiments import Settings, build
from ddjax.models import build_model
from ddjax.settings.measurements import MEASUREMENTS

TOKENS = np.array([[3, 4, 5, 0, 0], [9, 8, 7, 6, 5], [2, 0, 0, 0, 0]], np.int32)
LAST, VOCABULARY = np.array([1, 2, 9], np.int32), 10


@pytest.mark.second_tier("extensions")
@pytest.mark.slow
def test_the_loss_of_a_pretrained_network_is_that_of_pytorch(tmp_path):
    """PyTorch's mean leaves out labels of −100."""
    torch, transformers = pytest.importorskip("torch"), pytest.importorskip("transformers")
    sizes = {"vocab_size": VOCABULARY, "n_positions": 8, "n_embd": 8, "n_layer": 1, "n_head": 2}
    config = transformers.GPT2Config(**sizes, resid_pdrop=0, embd_pdrop=0, attn_pdrop=0)
    torch.manual_seed(0)
    network = transformers.GPT2LMHeadModel(config).eval()
    network.save_pretrained(tmp_path)
    (tmp_path / "vocab.txt").write_text("\n".join(["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", *"abcde"]), "utf-8")
    transformers.BertTokenizer(str(tmp_path / "vocab.txt")).save_pretrained(tmp_path)
    texts = [[*(token - 1 for token in row if token), last] for row, last in zip(TOKENS.tolist(), LAST, strict=True)]
    ids = torch.tensor([[*text, *[0] * (6 - len(text))] for text in texts])
    labels = torch.tensor([[*text, *[-100] * (6 - len(text))] for text in texts])
    with torch.no_grad():
        expected = network(ids, labels=labels)
    model = build_model(str(tmp_path), (5,), VOCABULARY, tokens=True, next_token=True)
    learner = ddjax.supervised_learner(model, optax.sgd(0.1))
    device = learner.init(jax.random.key(0))
    loss = jax.jit(learner.objective)(device.params, (TOKENS, LAST, None))
    assert float(loss) == pytest.approx(float(expected.loss), rel=1e-5)
    logits = [row[(x > 0).sum() - 1] for row, x in zip(expected.logits.numpy(), TOKENS, strict=True)]
    s = np.asarray(jax.nn.softmax(np.array(logits)))
    np.testing.assert_allclose(jax.jit(learner.predict)(device, TOKENS), s, rtol=1e-4)
    pytest.importorskip("peft")
    adapted = build_model(str(tmp_path), (5,), VOCABULARY, tokens=True, next_token=True, adapters="lora:2")
    learner = ddjax.supervised_learner(adapted, optax.sgd(0.1))
    device = learner.init(jax.random.key(0))
    assert sum(leaf.size for leaf in jax.tree.leaves(device.params)) == 2 * (8 + 24)  # of the layer for attention
    # Adapters change nothing at first.
    np.testing.assert_allclose(jax.jit(learner.predict)(device, TOKENS), s, rtol=1e-4)


@pytest.mark.second_tier("extensions")
def test_a_model_learns_from_every_token():
    """The private loss is the mean over all beginnings of texts, which the model reads one by one."""
    model = build_model("transformer", (5,), VOCABULARY, tokens=True, next_token=True)
    learner = ddjax.supervised_learner(model, optax.sgd(0.1))
    device = jit(learner.init)(jax.random.key(0))
    weight = np.array([1.0, 0.5, 2.0])
    beginnings, targets, shares = [], [], []
    for row, last, share in zip(TOKENS, LAST, weight, strict=True):
        text = [*row[row > 0], last + 1]
        for count in range(1, len(text)):
            beginnings.append(np.where(np.arange(5) < count, row, 0))
            targets.append(text[count] - 1)
            shares.append(share)
    s = np.asarray(jax.jit(learner.predict)(device, np.array(beginnings)))
    expected = np.average(-np.log(s[np.arange(len(targets)), targets]), weights=shares)
    loss = jax.jit(learner.objective)(device.params, (TOKENS, LAST, weight))
    assert float(loss) == pytest.approx(expected, rel=1e-5)


def test_what_does_not_suit_next_tokens():
    model = build_model("transformer", (5,), VOCABULARY, tokens=True, next_token=True)
    with pytest.raises(InputError, match="logit adjustment does not work with models that predict next tokens"):
        ddjax.supervised_learner(model, optax.sgd(0.1), logit_adjustment=1.0)
    with pytest.raises(InputError, match="epsilon does not work with models that predict next tokens"):
        ddjax.supervised_learner(model, optax.sgd(0.1), protected=True)
    with pytest.raises(InputError, match="'mlp' does not predict next tokens; models that do: transformer"):
        build_model("mlp", (5,), VOCABULARY, tokens=True, next_token=True)


@pytest.mark.second_tier("training")
def test_devices_learn_how_texts_go_on(tmp_path):
    """After a letter, the next one of the alphabet follows; perplexity is compared with a loop over examples."""
    letters = "abcdefghij"
    lines = [" ".join(letters[(row + step) % 10] for step in range(2 + row % 5)) for row in range(200)]
    (tmp_path / "letters.csv").write_text("\n".join(["text", *lines]), "utf-8")
    settings = Settings(
        dataset=str(tmp_path / "letters.csv"), task="next_token", models="transformer", devices=2, rounds=60,
        eval_every=60, optimizer="adam", learning_rate=0.01, batch_size=8, reference_size=20, reference_batch_size=4,
        compressor="top_classes:5", metrics="perplexity",
    )  # fmt: skip
    experiment = build(settings)
    *_, (snapshot, last) = experiment.iterate()
    s, y = (
        np.asarray(jax.jit(experiment.algorithm.predict)(snapshot.state, experiment.problem.x_test)),
        experiment.problem.y_test,
    )
    expected = [np.exp(np.mean([-np.log(row[target]) for row, target in zip(rows, y, strict=True)])) for rows in s]
    np.testing.assert_allclose(last.measured["perplexity"], expected, rtol=1e-4)
    columns = json.loads(json.dumps(MEASUREMENTS["perplexity"].columns("accuracy", last.measured["perplexity"])))
    assert columns["perplexity_max"] == pytest.approx(max(expected), rel=1e-4)
    assert last.score.min() > 0.9
    assert max(expected) < 2
