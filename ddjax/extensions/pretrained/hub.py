"""Pretrained models of the Hugging Face Hub, in PyTorch."""

import contextlib
import functools
import math
import re
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from ddjax.backend.muting import mute
from ddjax.errors import InputError
from ddjax.extensions.pretrained.hub_files import ModelFiles
from ddjax.extensions.pretrained.sentence_options import TRANSFORMER_FILE, read_pooling, read_text_options
from ddjax.models.origins import Origin, find_origin
from ddjax.text import install_hint

# What a model takes, by the name of its first argument.
_KINDS = {"input_ids": "texts", "pixel_values": "images", "input_features": "sounds", "input_values": "sounds"}
_NO_LIMIT = 2**30  # tokens; a tokenizer without a limit states 10³⁰, which overflows in its own code
_SHORTEST = 0.1  # seconds; shorter audio clips are padded with silence
# The cards of the E5 models ask for this prefix if embeddings serve as features, but their files do not state it.
_E5 = re.compile(r"(multilingual-)?e5-(small|base|large)(-v2|-unsupervised)?")
_E5_PREFIX = "query: "
_TOKENIZER_FILES = ("tokenizer.json", "tokenizer_config.json", "special_tokens_map.json", "added_tokens.json")
_PROCESSOR_FILES = ("preprocessor_config.json", "processor_config.json")


@contextlib.contextmanager
def _report_load_errors(name: str) -> Iterator[None]:
    """Turn errors raised while loading a model into `InputError`, and silence warnings, such as those on weights."""
    try:
        with mute("logging"):
            yield
    except InputError:
        raise
    except ImportError as error:
        reason = " ".join(str(error).split()).split(". ")[0] or type(error).__name__
        remedy = "try pip install timm" if "timm" in reason.lower() else install_hint("hub,torch")
        raise InputError(f"model {name!r}: {reason}; {remedy}") from error
    except Exception as error:  # of many types, from the libraries or from a damaged file
        reason = " ".join(str(error).strip().split("\n")[0].split()) or type(error).__name__
        raise InputError(f"model {name!r} cannot be loaded: {reason}") from error


def load_pretrained(name: str) -> Pretrained:
    """Load a pretrained model, once per process, from the location and version that `find_origin` gives."""
    return _load_once(name, find_origin(name))


@functools.cache
def _load_once(name: str, origin: Origin) -> Pretrained:
    return Pretrained(name)


def _load_model(files: ModelFiles, loader: Any) -> tuple[Any, dict[str, Any]]:
    """Load a model in float32; also return the loading report, which lists missing weights."""
    import torch

    # A configuration could otherwise name an implementation of attention on the hub, which is code.
    return files.load(loader, dtype=torch.float32, output_loading_info=True, attn_implementation=None)


def load_language_model(name: str) -> Any:
    """Load a pretrained causal language model, which predicts the next token at each position.

    Raises:
      InputError: the model cannot be loaded, has no language-modelling head, or attends to later tokens.
    """
    with _report_load_errors(name):
        import torch
        import transformers

        model, report = _load_model(ModelFiles(name, find_origin(name)), transformers.AutoModelForCausalLM)
        with torch.inference_mode():
            first, second = model.eval()(torch.tensor([[5, 6, 7], [5, 6, 8]])).logits
        if report["missing_keys"] or not torch.allclose(first[:2], second[:2], atol=1e-3):
            raise InputError(f"model {name!r} does not predict next tokens, as distilbert/distilgpt2 does")
        return model


class Pretrained:
    """Pretrained model that computes features of texts, images or audio in the way that its authors recommend.

    - Texts: token embeddings are pooled as the model's sentence-transformers configuration specifies; without such a
      configuration, they are averaged. Each text gets the prompt prefix that the model expects.
    - Images: the features are the model's pooled output if it has one, and otherwise the first token's hidden state in
      the last layer.
    - Audio: the encoder's outputs are averaged over the duration of the clip. A model with a limited window, such as
      Whisper, processes a longer audio clip window by window.

    Args:
      name: name of a model on the hub, or path of a folder that `save_pretrained` has written.
      kind: what the examples are: `texts`, `images` or `sounds` (audio); if empty, it is inferred from the model.

    Attributes:
      network: the PyTorch module, in evaluation mode.
      tokenizer: tokenizer of the package `transformers`, for texts.
      processor: image processor or audio feature extractor of the package `transformers`.
      prefix: text that precedes each input text.
      origin: location, revision and hashes of the files that were loaded.

    Raises:
      InputError: the model cannot be loaded, the model does not accept this `kind` of example, or its files differ from
        those recorded in an enclosing `pin_origins` block.
    """

    def __init__(self, name: str, kind: str = ""):
        origin = find_origin(name)
        self.name = str(Path(name).expanduser())
        self.prefix = ""
        self._text_options = origin.text_options
        self._unit = False
        with _report_load_errors(name):
            import torch
            import transformers
            from huggingface_hub.utils import enable_progress_bars

            transformers.utils.logging.disable_progress_bar()  # for weights that are already here
            enable_progress_bars()  # for downloads
            files = ModelFiles(name, origin)
            model, report = _load_model(files, transformers.AutoModel)
            self.kind = kind or _KINDS.get(model.main_input_name, model.main_input_name)
            self._joint = getattr(model, f"get_{self.kind.removesuffix('s')}_features", None)  # as in CLIP
            if not self._joint and _KINDS.get(model.main_input_name) != self.kind:
                accepted = _KINDS.get(model.main_input_name, model.main_input_name)
                raise InputError(f"model {name!r} takes {accepted}, but the data are {kind}")
            missing = sorted(key for key in report["missing_keys"] if key.endswith(".weight"))
            if needed := [key for key in missing if "pooler" not in key]:
                raise InputError(f"the files of model {name!r} lack weights, such as {needed[0]}")
            self._pools = not missing
            self.network = (model.get_encoder() if model.config.is_encoder_decoder else model).eval()
            if self.kind == "texts":
                self._load_tokenizer(files, origin)
                digests = files.verify([*_TOKENIZER_FILES, *self.tokenizer.vocab_files_names.values()])
            else:
                images = self.kind == "images"
                loader = transformers.AutoImageProcessor if images else transformers.AutoFeatureExtractor
                self.processor = files.load(loader)
                digests = files.verify(_PROCESSOR_FILES)
                if images:  # measured, because configurations name the width in many ways
                    with torch.no_grad():
                        self._image_width = self.pooled(**self._pixels([np.zeros((224, 224, 3), np.uint8)])).shape[1]
        self.origin = origin._replace(
            revision=files.revision, digests=digests, prefix=self.prefix, text_options=self._text_options
        )

    def _load_tokenizer(self, files: ModelFiles, origin: Origin) -> None:
        """Load the tokenizer, and find out which prefix the model needs and how it pools token embeddings."""
        import transformers
        from tokenizers import normalizers

        self.tokenizer = files.load(transformers.AutoTokenizer)
        self.tokenizer.padding_side = "right"
        if self.tokenizer.pad_token is None:  # any token will do, because the mask hides it
            self.tokenizer.pad_token = self.tokenizer.eos_token
        self._pooling, self._unit = read_pooling(self.name, files)
        if origin.prefix is None:
            self.prefix, self._text_options = read_text_options(self.name, files)
            if not self.prefix and _E5.fullmatch(Path(self.name).name):
                self.prefix = _E5_PREFIX
        else:
            self.prefix = origin.prefix
        stated = files.read_json(TRANSFORMER_FILE, {}).get("max_seq_length") or _NO_LIMIT
        tokens = self._text_options.max_length or self.tokenizer.model_max_length
        self.longest = int(min(stated, tokens, self._count_positions()))
        if self._text_options.lowercases:
            backend = self.tokenizer.backend_tokenizer
            steps = [] if backend.normalizer is None else [backend.normalizer]
            backend.normalizer = normalizers.Sequence([normalizers.Lowercase(), *steps])
        self._unpooled = 0 if self._text_options.pools_prefix else self._count_prefix_tokens()

    def _count_positions(self) -> int:
        """Return the number of tokens for which the model has positions; XLNet states −1, and T5 states nothing."""
        positions = getattr(self.network.config, "max_position_embeddings", None) or -1
        if positions < 0:
            return _NO_LIMIT
        table = getattr(getattr(self.network, "embeddings", None), "position_embeddings", None)
        padding = getattr(table, "padding_idx", None)
        return positions if padding is None else positions - padding - 1  # RoBERTa counts from behind its padding

    def _count_prefix_tokens(self) -> int:
        """Count the tokens that precede a text, as sentence-transformers does; without a prefix, all are pooled."""
        if not self.prefix:
            return 0
        ids = self.tokenizer(self.prefix)["input_ids"]
        return len(ids) - 1 if ids[-1] in self.tokenizer.all_special_ids else len(ids)

    @property
    def width(self) -> int:
        """Dimension `D` of the feature vector that the model computes for one example."""
        if self.kind == "images":
            return self._image_width
        config = self.network.config
        return config.projection_dim if self._joint else getattr(config, "hidden_size", 0) or config.hidden_sizes[-1]

    @property
    def image_size(self) -> int:
        """The longer side, in pixels, of the images that a model of images takes."""
        from PIL import Image

        pixels = self.processor(Image.new("RGB", (224, 224)), return_tensors="pt")["pixel_values"]
        return max(pixels.shape[-2:])

    @property
    def vocabulary(self) -> tuple[str, ...]:
        """The text of each token in the model's vocabulary, in the order of the tokenizer's ids."""
        return tuple(self.tokenizer.batch_decode([[token] for token in range(self.network.config.vocab_size)]))

    def token_ids(self, texts: Sequence[str], longest: int, ends: bool = False) -> np.ndarray:
        """Tokenize texts into `[M, L]` int32 ids, which are shifted up by 1 so that 0 means padding.

        Each text keeps at most `longest` tokens: the first ones or, if `ends` is true, the last ones.
        """
        self.tokenizer.truncation_side = "left" if ends else "right"
        ids = self._tokenize(texts, truncation=True, max_length=min(longest, self.longest))["input_ids"]
        array = np.zeros((len(ids), max(map(len, ids), default=0)), np.int32)
        for row, text in zip(array, ids, strict=True):
            row[: len(text)] = np.add(text, 1)
        return array

    def count_truncated(self, texts: Sequence[str]) -> int:
        """Count the texts that are truncated because they exceed the model's maximum number of tokens."""
        ids = self._tokenize(texts, truncation=True, max_length=self.longest + 1)["input_ids"]
        return sum(len(text) > self.longest for text in ids)

    def features(self, examples: Sequence[Any], sample_rate: int = 0) -> np.ndarray:
        """Compute the features of one batch of `B` examples.

        Args:
          examples: `B` texts, images `[H, W, C]` uint8 with one or three channels, or audio clips `[S]` from −1 to 1.
          sample_rate: sample rate of the audio, in Hz.

        Returns:
          Features `[B, D]` in float32.
        """
        import torch

        device = torch.device("cuda" if torch.cuda.is_available() else "cpu")
        self.network.to(device)
        with torch.inference_mode():
            if self.kind == "sounds":
                features = self._of_sounds(examples, sample_rate, device)
            else:
                prepare = self._tokens if self.kind == "texts" else self._pixels
                features = self.pooled(**prepare(examples).to(device))
            if self._unit:
                features = torch.nn.functional.normalize(features)
        return features.float().numpy(force=True)

    def _tokenize(self, texts: Sequence[str], **options: Any) -> Any:
        return self.tokenizer([self.prefix + text for text in texts], **options)

    def _tokens(self, texts: Sequence[str]) -> Any:
        tokens = self._tokenize(texts, truncation=True, max_length=self.longest)
        length = max(self._unpooled + 1, *map(len, tokens["input_ids"]))  # the pooling needs at least one position
        return self.tokenizer.pad(tokens, padding="max_length", max_length=length, return_tensors="pt")

    def _pixels(self, images: Sequence[np.ndarray]) -> Any:
        from PIL import Image

        rgb_images = [Image.fromarray(np.broadcast_to(image, (*image.shape[:2], 3))) for image in images]
        return self.processor(rgb_images, return_tensors="pt")

    def pooled(self, **inputs: Any) -> Any:
        """Run the model on its input tensors, and pool the outputs into one vector per text or image, `[B, D]`."""
        if self._joint:
            return self._joint(**inputs).pooler_output
        outputs = self.network(**inputs)
        if self.kind == "images":
            vectors = outputs.get("pooler_output") if self._pools else None
            return outputs.last_hidden_state[:, 0] if vectors is None else vectors.flatten(1)
        hidden = outputs.last_hidden_state
        mask = inputs["attention_mask"]
        if self._pooling == "lasttoken":
            return hidden[range(len(hidden)), mask.sum(1) - 1]
        if self._unpooled:
            hidden = hidden[:, self._unpooled :]
            mask = mask[:, self._unpooled :]
        if self._pooling == "cls":
            return hidden[:, 0]
        return (hidden * mask[..., None]).sum(1) / mask.sum(1, keepdim=True).clamp(min=1)

    def _of_sounds(self, clips: Sequence[np.ndarray], sample_rate: int, device: Any) -> Any:
        """Compute the features of audio clips, ignoring the trailing silence that datasets add as padding."""
        import torch
        from scipy import signal  # slow to import

        rate, parts = self.processor.sampling_rate, []
        padded = getattr(self.processor, "n_samples", 0)  # Whisper pads or cuts every audio clip to 30 s
        frames = getattr(self.processor, "max_length", 0)  # AST cuts after this many frames of 25 ms, 10 ms apart
        window = padded or (frames and (10 * frames + 15) * rate // 1000)
        for clip in clips:  # one by one, because some models are affected by the silence that pads a batch
            end = max(np.flatnonzero(clip).max(initial=0) + 1, int(_SHORTEST * sample_rate))
            samples = signal.resample_poly(clip[:end], rate, sample_rate).astype(np.float32)
            means = []
            for piece in np.array_split(samples, math.ceil(len(samples) / window) if window else 1):
                inputs = self.processor(piece, sampling_rate=rate, return_tensors="pt")[self.network.main_input_name]
                hidden = self.network(inputs.to(device)).last_hidden_state
                share = len(piece) / (padded or len(piece))
                means.append(hidden[:, : math.ceil(share * hidden.shape[1])].mean(1))
            parts.append(torch.cat(means).mean(0))
        return torch.stack(parts)
