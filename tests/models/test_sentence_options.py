"""The options of sentence-transformers, compared with calls of `transformers` that apply them by hand."""

import json

import numpy as np
import pytest

import ddjax
from ddjax.data.encoder_records import FeatureExtractor
from ddjax.extensions.pretrained.extraction import load_extractor
from ddjax.extensions.pretrained.hub import Pretrained

torch = pytest.importorskip("torch")
tokenizers = pytest.importorskip("tokenizers")
transformers = pytest.importorskip("transformers")
SIZES = {"hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 1, "max_position_embeddings": 12}
PROMPT = {"prompts": {"q": "query "}, "default_prompt_name": "q"}


def write_model(folder, architecture="Bert", sizes=SIZES, limit=None, model=None, transformer=None, pooling=None):
    """Save a model whose tokenizer minds letter case; return a function from token ids to their embeddings."""
    words = {word: number for number, word in enumerate(["[PAD]", "[UNK]", "[CLS]", "query", "cat", "dog"])}
    backend = tokenizers.Tokenizer(tokenizers.models.WordLevel(words, "[UNK]"))
    backend.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    backend.post_processor = tokenizers.processors.TemplateProcessing("[CLS] $A", special_tokens=[("[CLS]", 2)])
    tokenizer = transformers.PreTrainedTokenizerFast(
        tokenizer_object=backend, pad_token="[PAD]", model_max_length=limit
    )
    tokenizer.save_pretrained(folder)
    config = getattr(transformers, f"{architecture}Config")(vocab_size=6, pad_token_id=0, **sizes)
    network = transformers.AutoModel.from_config(config).eval()
    network.save_pretrained(folder)
    kinds = {"": "Transformer", "pool": "Pooling"}
    files = {
        "modules.json": [
            {"path": path, "type": f"sentence_transformers.models.{kind}"} for path, kind in kinds.items()
        ],
        "config_sentence_transformers.json": model or {},
        "sentence_bert_config.json": transformer or {},
        "pool/config.json": pooling or {},
    }
    (folder / "pool").mkdir()
    for name, content in files.items():
        (folder / name).write_text(json.dumps(content), "utf-8")
    return lambda *ids: network(torch.tensor([ids])).last_hidden_state[0].detach().numpy()


def assert_features(folder, text, expected):
    """Compare the features of a model, and those that it gives when it is restored from its record."""
    model = Pretrained(str(folder))
    origin = json.loads(json.dumps(model.origin))
    restored = load_extractor(FeatureExtractor(str(folder), "texts", 0, {"inputs": {}}, {}, origin))
    for compute in (model.features, restored):
        np.testing.assert_allclose(compute([text, "dog"])[0], expected, atol=1e-5)


def test_texts_become_lower_case(tmp_path):
    embed = write_model(tmp_path, transformer={"do_lower_case": True})
    assert_features(tmp_path, "Cat DOG", embed(2, 4, 5).mean(0))


@pytest.mark.parametrize(("mode", "pooled"), [("cls", [2]), ("mean", [2, 3]), ("lasttoken", [3])])
def test_the_pooling_leaves_out_the_prompt(tmp_path, mode, pooled):
    embed = write_model(tmp_path, model=PROMPT, pooling={"pooling_mode": mode, "include_prompt": False})
    assert_features(tmp_path, "cat dog", embed(2, 3, 4, 5)[pooled].mean(0))


@pytest.mark.parametrize(
    ("options", "tokens"),
    [
        ({"architecture": "XLNet", "sizes": {"d_model": 8, "n_layer": 1, "n_head": 1, "d_inner": 8}}, 21),
        ({"architecture": "Roberta"}, 11),
        ({"limit": 4, "transformer": {"max_seq_length": 8}}, 8),
    ],
)
def test_a_text_is_cut_where_the_model_ends(tmp_path, options, tokens):
    embed = write_model(tmp_path, **options)
    assert_features(tmp_path, 20 * "cat ", embed(2, *[4] * (tokens - 1)).mean(0))


@pytest.mark.parametrize(
    ("file", "option", "value"),
    [
        ("model", "truncate_dim", 4),
        ("model", "model_type", "SparseEncoder"),
        ("transformer", "tokenizer_args", {"padding_side": "left"}),
        ("transformer", "transformer_task", "fill-mask"),
        ("pooling", "a_future_option", True),
    ],
)
def test_any_other_option_is_refused(tmp_path, file, option, value):
    write_model(tmp_path, **{file: {option: value}})
    with pytest.raises(ddjax.InputError, match=option):
        Pretrained(str(tmp_path))
