"""Construction of models by name."""

import dataclasses
import re
from collections.abc import Callable
from fractions import Fraction
from functools import partial
from typing import Any

import jax
from flax import nnx
from jax import lax

from ddjax.backend.plan import current_plan
from ddjax.errors import InputError, unknown_name_error
from ddjax.models import convolution as products
from ddjax.models.converted import ConvertedModule
from ddjax.models.flax.examination import Behavior, make_example
from ddjax.models.frozen import FrozenParameters
from ddjax.models.inspection import examine_entry
from ddjax.models.kernels import operations as kernels
from ddjax.models.modules import NetworkEntry, is_users_jax_model, module_entry
from ddjax.models.ngrams import OnNgrams
from ddjax.models.packing import Interface
from ddjax.models.registry import ACTIVATIONS, MODELS
from ddjax.models.source import make_module
from ddjax.models.views import WHOLE_INPUT, FeatureView, OnView
from ddjax.registry import partition_spec
from ddjax.text import format_count

CONVOLUTIONS: dict[str, Callable] = {
    "kernels": kernels.conv_general_dilated,
    "products": products.conv_general_dilated,
    "native": lax.conv_general_dilated,
}


@dataclasses.dataclass(frozen=True, eq=False)
class Constructor:
    """Function `(rngs) → nnx.Module`, with what a learner needs to know about its modules.

    Attributes:
      build: the function.
      behavior: what a user's JAX model does with the inputs; `None` for other models, and if the inputs are unknown.
      convolve: implementation of convolutions.
      allows_kernels: whether pooling and normalization may use the CPU kernels.
      interface: how the modules are called; `None` if ddjax adapts the inputs and the outputs to them.
      takes_tokens: whether the modules take token ids.
      frozen: parameters that a learner keeps constant and leaves out of its `params`; `None` if there are none.
      loss: `(outputs, y) → [B]`, a user's loss, which a learner uses in place of that of its task; usually `None`.
      predicts_padding: whether output `k` of a language model stands for the token id `k`, so that its first output,
        for the padding, is left out.
      position_mask: name of the input that is 0 at the positions which distillation leaves out; usually empty.
      pure_models: what `learning.pure_model.make_pure_model` has made of this constructor.
    """

    build: Callable[[nnx.Rngs], nnx.Module]
    behavior: Behavior | None = None
    convolve: Callable[..., jax.Array] = lax.conv_general_dilated
    allows_kernels: bool = True
    interface: Interface | None = None
    takes_tokens: bool = False
    frozen: FrozenParameters | None = None
    loss: Callable[[Any, jax.Array], jax.Array] | None = None
    predicts_padding: bool = False
    position_mask: str = ""
    pure_models: dict[Any, Any] = dataclasses.field(default_factory=dict, init=False, repr=False)

    @property
    def notes(self) -> tuple[str, ...]:
        """Sentences for the user on how the modules are called, which follow the name of the model."""
        if not self.behavior:
            return ()
        if not self.behavior.causal:
            return self.behavior.notes
        token = "k" if self.predicts_padding else "k + 1"
        return (
            *self.behavior.notes,
            f"is assumed not to shift its inputs, so its output k at position t stands for the id {token} at position "
            "t + 1; to choose the targets yourself, give them as y with your own --loss",
        )

    def __call__(self, rngs: nnx.Rngs) -> nnx.Module:
        """Construct a module."""
        return self.build(rngs)


def build_model(
    name: Any,
    input_shape: tuple[int, ...],
    outputs: int,
    activation: str = "gelu",
    convolution: str = "",
    tokens: bool = False,
    view: tuple[int, int] = (0, 1),
    adapters: str = "",
    next_token: bool = False,
) -> Callable[[nnx.Rngs], nnx.Module]:
    """Return a function that constructs models with the architecture `name`.

    Args:
      name: name of a model in `MODELS`. Instead of a name, you can pass a class or a module of Flax or PyTorch, a
        function that constructs a module, or a pair of functions `(init, apply)`. If a module has parameters, all
        devices start from them.
      input_shape: shape of one example, without a batch axis.
      outputs: number `K` of classes, or of numbers to predict.
      activation: name in `ACTIVATIONS`; GELU by default, because the convergence proof needs smooth models.
      convolution: implementation of convolutions, a key of `CONVOLUTIONS`. If empty,
        the execution plan chooses one for the backend.
      tokens: whether inputs are token ids, `[L]` integers.
      view: pair `(number, views)`: the input columns are divided into `views` subsets, and the model sees only the
        subset with the index `number`, counted from 0 (see `views.OnView`).
      adapters: specification in `ADAPTERS`, such as `lora:8`; empty for none. With adapters, the devices share a frozen
        pretrained PyTorch model, and train only the adapters.
      next_token: whether the model predicts the next token; see `ModelEntry.causal`.

    Raises:
      InputError: a name is unknown, or the model cannot take inputs of this kind or shape.

    Examples:
      >>> import jax
      >>> from flax import nnx
      >>> from ddjax.models import build_model
      >>> make = build_model("linear", input_shape=(28, 28), outputs=10)
      >>> jax.eval_shape(lambda x: make(nnx.Rngs(0))(x), jax.numpy.zeros((5, 28, 28))).shape
      (5, 10)
    """
    return build_constructor(
        name, input_shape, outputs, activation, convolution, tokens, FeatureView(*view), adapters, next_token
    )


def build_constructor(
    name: Any,
    input_shape: tuple[int, ...],
    outputs: int,
    activation: str = "gelu",
    convolution: str = "",
    tokens: bool = False,
    view: FeatureView = WHOLE_INPUT,
    adapters: str = "",
    next_token: bool = False,
    interface: Interface | None = None,
    counts_ngrams: bool = False,
) -> Constructor:
    """Do what `build_model` does, for a model that may have an `interface`; `outputs` is 0 if it is unknown.

    With `counts_ngrams`, linear models and MLPs get the features `hashed_ngrams` of texts.
    """
    entry = MODELS[name] if isinstance(name, str) else module_entry(name)
    if interface and not is_users_jax_model(entry):
        _check_interface(name, outputs, interface)
    function = ACTIVATIONS.parse(activation).build()
    if convolution and convolution not in CONVOLUTIONS:
        raise unknown_name_error("convolution", convolution, CONVOLUTIONS)

    make, full_shape = entry.build, input_shape
    if not view.is_whole:
        input_shape = view.cut_shape(full_shape)
    if next_token:
        if entry.causal is None:
            supported = [candidate.name for candidate in MODELS.entries() if candidate.causal]
            raise InputError(f"model {name!r} does not predict next tokens; models that do: {', '.join(supported)}")
        make = entry.causal
    elif tokens and not entry.tokens:
        if entry.on_tokens is None:
            supported = [candidate.name for candidate in MODELS.entries() if candidate.tokens or candidate.on_tokens]
            raise InputError(f"model {name!r} takes no token ids; models that take token ids: {', '.join(supported)}")
        make = entry.on_tokens
    else:
        entry.check(input_shape)
    if adapters:
        if not isinstance(entry, NetworkEntry):
            raise InputError(f"adapters are for pretrained PyTorch models, but {name!r} is not one")
        make = partial(make, adapters=adapters)

    tokens = tokens or entry.tokens
    behavior = examine_entry(entry, make, input_shape, outputs, activation, tokens, next_token, interface)
    layout = behavior.layout if behavior else input_shape

    def convolve(*arguments: Any, **options: Any) -> jax.Array:
        return CONVOLUTIONS[resolve_convolution(convolution)](*arguments, **options)

    example = interface.make_example(1, layout) if interface else make_example((1, *layout), tokens)

    def build(rngs: nnx.Rngs) -> nnx.Module:
        def model(rngs: nnx.Rngs) -> nnx.Module:
            return make_module(make, layout, outputs, function, rngs, example)

        module = model(rngs) if view.is_whole else OnView(model, *view.find_range(full_shape), rngs)
        for _, layer in nnx.iter_modules(module):
            if isinstance(layer, nnx.Conv | ConvertedModule):
                layer.conv_general_dilated = convolve
            elif isinstance(layer, OnNgrams):
                layer.counts_ngrams = counts_ngrams
        return module

    return Constructor(build, behavior, convolve, convolution in ("", "kernels"), interface, tokens)


def _check_interface(name: str, outputs: int, interface: Interface) -> None:
    """Raise `InputError` unless the data suit a built-in or PyTorch model, which maps one array to `[B, K]`."""
    if interface.packing:
        raise InputError(f"model {name!r} takes one array of numbers [B, …], not {interface.packing}; use a Flax model")
    if not outputs:
        raise InputError(f"model {name!r} returns one row of outputs, but the targets are no rows; use a Flax model")


def resolve_convolution(requested: str = "") -> str:
    """Return the name of the convolution implementation to use, a key of `CONVOLUTIONS`.

    This is `requested` or, if that is empty, the fastest implementation for the current backend.

    Raises:
      InputError: the implementation named `kernels` is requested, but is not available on this machine.
    """
    strategy = requested or current_plan().hardware.convolution
    if strategy != "kernels" or not (reason := kernels.explain_unavailable()):
        return strategy
    if requested:
        raise InputError(f"--convolution=kernels is not available, because {reason}; leave it out")
    return "products"


def micro_batch_for(name: str, convolution: str = "") -> int:
    """Return the number of examples that a model processes at a time on the current backend; 0 for the whole batch.

    Pass this number to a learner as `micro_batch`.

    Examples:
      >>> from ddjax.models import micro_batch_for
      >>> micro_batch_for("cnn", "products") > 0
      True
    """
    plain = MODELS[name].convolutional and resolve_convolution(convolution) != "kernels"
    return current_plan().hardware.micro_batch if plain else 0


def parse_models(spec: str, devices: int) -> list[tuple[str, int]]:
    """Parse a specification such as `linear:8+mlp:4` into pairs of a model's name and its number of devices.

    If there is a single name without a number, all devices have this model. Instead of numbers, a mixture may give
    shares, as in `linear:75%+mlp:25%` or `linear:0.75+mlp:0.25`, which are rounded by the largest remainder.

    Raises:
      InputError: a model is unknown, a number is malformed, or the numbers do not add up to `devices`.

    Examples:
      >>> from ddjax.models import parse_models
      >>> parse_models("linear:8+mlp:4", devices=12)
      [('linear', 8), ('mlp', 4)]
      >>> parse_models("cnn", devices=12)
      [('cnn', 12)]
    """
    if any(re.search("[.%]", partition_spec(part)[2]) for part in spec.split("+")):
        return _divide_by_shares(spec, devices)
    groups = []
    for part in spec.split("+"):
        name, _, count = partition_spec(part)
        MODELS[name]  # raises for an unknown name
        needs_count = bool(count) or "+" in spec
        if needs_count and (not count.isdecimal() or int(count) < 1):
            raise InputError(f"models {spec!r}: {part!r} needs a number of devices, as in 'linear:8+mlp:4'")
        groups.append((name, int(count or devices)))
    total = sum(count for _, count in groups)
    if total != devices:
        raise InputError(f"models {spec!r} need {format_count(total, 'device')}, but the run has {devices}")
    return groups


def _divide_by_shares(spec: str, devices: int) -> list[tuple[str, int]]:
    names, shares = [], []
    for part in spec.split("+"):
        name, _, text = partition_spec(part)
        MODELS[name]  # raises for an unknown name
        if not re.fullmatch(r"\d*\.\d+%?|\d+%", text):
            raise InputError(f"models {spec!r}: {part!r} needs a share like the others, as in 'linear:75%+mlp:25%'")
        names.append(name)
        shares.append(Fraction(text.removesuffix("%")) / (100 if "%" in text else 1))
    if not 99 <= 100 * sum(shares, Fraction()) <= 101:  # three times 33% will do
        raise InputError(f"the shares of models {spec!r} add up to {float(100 * sum(shares)):g}%, not to 100%")
    quotas = [devices * share / sum(shares) for share in shares]
    counts = [*map(int, quotas)]
    for place in sorted(range(len(names)), key=lambda n: counts[n] - quotas[n])[: devices - sum(counts)]:
        counts[place] += 1
    if 0 in counts:
        raise InputError(f"models {spec!r} leave none of the {devices} devices for {names[counts.index(0)]}")
    return [*zip(names, counts, strict=True)]
