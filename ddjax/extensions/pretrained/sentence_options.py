"""The options that sentence-transformers stores beside a model of texts, each of which is obeyed or refused."""

from collections.abc import Mapping, Sequence
from typing import Any

from ddjax.errors import InputError
from ddjax.extensions.pretrained.hub_files import ModelFiles
from ddjax.models.origins import TextOptions

TRANSFORMER_FILE = "sentence_bert_config.json"
_MODEL_FILE = "config_sentence_transformers.json"
_EARLY_ARCHITECTURES = ("roberta", "distilbert", "camembert", "albert", "xlm-roberta", "xlnet")
# The ways to pool token embeddings: name in older files → name in newer files.
_POOLING = {"pooling_mode_cls_token": "cls", "pooling_mode_mean_tokens": "mean", "pooling_mode_lasttoken": "lasttoken"}

# For each file, the options that ddjax obeys or that leave `SentenceTransformer.encode` unchanged, and the only values
# that it accepts for others. Any further option must be empty.
_MODEL_OPTIONS = {"prompts", "default_prompt_name", "similarity_fn_name", "__version__"}
_MODEL_VALUES = {"model_type": "SentenceTransformer"}
_TRANSFORMER_OPTIONS = {"max_seq_length", "do_lower_case", "unpad_inputs", "query_length", "document_length"}
_TRANSFORMER_VALUES = {
    "transformer_task": "feature-extraction",
    "modality_config": {"text": {"method": "forward", "method_output_name": "last_hidden_state"}},
    "module_output_name": "token_embeddings",
}
_POOLING_OPTIONS = {"word_embedding_dimension", "embedding_dimension", "pooling_mode", "include_prompt", *_POOLING}
_NORMALIZE_VALUES = {"module_input_name": "sentence_embedding", "module_output_name": "sentence_embedding"}


def read_pooling(name: str, files: ModelFiles) -> tuple[str, bool]:
    """Return how a model pools its token embeddings, and whether it normalizes the result.

    Raises:
      InputError: the model has a module or a way of pooling that ddjax does not know.
    """
    pooling = "mean"
    is_normalized = False
    for module in files.read_json("modules.json", []):
        kind = _name_module(module)
        if kind == "Pooling":
            config = files.read_json(f"{module['path']}/config.json", {})
            modes = [_POOLING.get(key, key) for key, value in config.items() if "mode_" in key and value]
            stated = config.get("pooling_mode") or modes or "mean"
            pooling = stated if isinstance(stated, str) else "+".join(stated)
        is_normalized |= kind == "Normalize"
        if kind not in ("Transformer", "Pooling", "Normalize") or pooling not in _POOLING.values():
            raise InputError(
                f"model {name!r} ends with {kind} ({pooling}), which ddjax does not know; it knows Pooling "
                f"({', '.join(_POOLING.values())}) and Normalize"
            )
    return pooling, is_normalized


def read_text_options(name: str, files: ModelFiles) -> tuple[str, TextOptions]:
    """Return a model's default prompt, and how it treats texts.

    Raises:
      InputError: an option would give other features in sentence-transformers than in ddjax.
    """
    modules = files.read_json("modules.json", [])
    if not modules:
        return "", TextOptions()
    model = files.read_json(_MODEL_FILE, {})
    _check_options(name, model, _MODEL_OPTIONS, _MODEL_VALUES)
    transformer = files.read_json(TRANSFORMER_FILE, {})
    _check_options(name, transformer, _TRANSFORMER_OPTIONS, _TRANSFORMER_VALUES)
    if not transformer:
        _refuse_early_files(name, files)
    _check_modules(name, files, modules)
    pools_prefix = True
    for module in modules:
        if _name_module(module) == "Pooling":
            pooling = files.read_json(f"{module['path']}/config.json", {})
            _check_options(name, pooling, _POOLING_OPTIONS, {})
            pools_prefix = pooling.get("include_prompt", True)
    prompt = model.get("prompts", {}).get(model.get("default_prompt_name")) or ""
    max_length = transformer.get("max_seq_length") or 0
    return prompt, TextOptions(bool(transformer.get("do_lower_case")), pools_prefix, max_length)


def _name_module(module: Mapping[str, Any]) -> str:
    return module["type"].rpartition(".")[2]


def _check_modules(name: str, files: ModelFiles, modules: Sequence[Mapping[str, Any]]) -> None:
    for module in modules:
        if not module["type"].startswith("sentence_transformers."):
            raise _make_refusal(name, f"the module {module['type']}")
        if _name_module(module) == "Transformer" and module["path"] not in ("", "."):
            raise _make_refusal(name, f"a Transformer in the subfolder {module['path']}")
        # The class had no options as long as it was in the package `models`.
        if _name_module(module) == "Normalize" and module["type"] != "sentence_transformers.models.Normalize":
            _check_options(name, files.read_json(f"{module['path']}/config.json", {}), set(), _NORMALIZE_VALUES)


def _refuse_early_files(name: str, files: ModelFiles) -> None:
    for architecture in _EARLY_ARCHITECTURES:
        file = f"sentence_{architecture}_config.json"
        if files.read_json(file, {}):
            raise InputError(f"model {name!r} has its options in {file}; in a copy, rename that to {TRANSFORMER_FILE}")


def _check_options(name: str, config: Mapping[str, Any], applied: set[str], accepted: Mapping[str, Any]) -> None:
    for option, value in config.items():
        if value and option not in applied and value != accepted.get(option):
            raise _make_refusal(name, f"the option {option}={value!r:.80}")


def _make_refusal(name: str, cause: str) -> InputError:
    return InputError(
        f"model {name!r} has {cause}, which ddjax does not apply; compute the features with sentence-transformers, "
        "and save them as x_train and x_test in a .npz file"
    )
