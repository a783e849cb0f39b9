"""Checks of a model."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import nnx

from ddjax.learning import supervised_learner
from ddjax.models import MODELS, build_model
from ddjax.testing.base import assert_float64, assert_trees_close
from ddjax.types import Device

_EXAMPLES, _OUTPUTS, _DEVICES = 6, 3, 2


def check_model(name: str, input_shape: tuple[int, ...], *, tokens: int | None = None) -> None:
    """Check a registered model.

    The model must map a batch of inputs `[B, …]` to outputs `[B, K]`. Besides parameters, it may have running
    statistics and PRNG keys. Every parameter must have a finite gradient that is not zero everywhere. In evaluation
    mode, the model must treat each example independently. Its outputs must be the same with and without `jax.jit`, and
    with and without `jax.vmap` over devices. In double precision, its parameters and outputs must be float64.

    Args:
      name: name of the model.
      input_shape: shape of one example.
      tokens: vocabulary size if the model is to be tested on random tokens, or 0 to test it on real-valued inputs. The
        default is 5 if the model takes only tokens, otherwise 0.

    Raises:
      AssertionError: a check fails; the message says what is wrong.
      InputError: the name is unknown, or the model rejects the shape.

    Examples:
      >>> check_model("linear", (8, 8))
    """
    if tokens is None:
        tokens = 5 if MODELS[name].tokens else 0
    model = build_model(name, input_shape, _OUTPUTS, tokens=tokens > 0)
    learner = supervised_learner(model, optax.sgd(0.1))
    state = nnx.state(nnx.eval_shape(lambda: model(nnx.Rngs(0))))
    params, _, remainder = nnx.split_state(state, nnx.Param, (nnx.BatchStat, nnx.RngState), ...)
    assert not jax.tree.leaves(remainder), f"model {name!r} has state that no learner handles: {remainder}"
    assert jax.tree.leaves(params), f"model {name!r} has no parameters"
    # On the host, because slicing an array on an accelerator compiles a program for each slice.
    stacked = jax.device_get(jax.jit(jax.vmap(learner.init))(jax.random.split(jax.random.key(1), _DEVICES)))
    x = _random_inputs(input_shape, tokens)
    device = jax.device_put(_select_device(stacked, 0))
    predict = jax.jit(learner.predict)
    gradient = jax.jit(learner.gradient)
    out = predict(device, x)
    assert out.shape == (_EXAMPLES, _OUTPUTS), f"model {name!r} gives shape {out.shape}, not {(_EXAMPLES, _OUTPUTS)}"
    assert_trees_close(out, learner.predict(device, x), "compiled or not")
    alone = jax.eval_shape(learner.predict, device, x[:1]).shape
    assert alone == (1, _OUTPUTS), f"model {name!r} gives shape {alone} for a single example, not {(1, _OUTPUTS)}"
    among_copies = [predict(device, jnp.broadcast_to(example, x.shape))[0] for example in x]
    assert_trees_close(jnp.stack(among_copies), out, "example by example")
    y = jnp.arange(_EXAMPLES) % _OUTPUTS
    gradients = jax.device_get(gradient(None, device.params, (x, y, None))[0])
    for path, leaf in jax.tree_util.tree_leaves_with_path(gradients):
        label = f"model {name!r}: the gradient of {jax.tree_util.keystr(path)}"
        assert np.isfinite(leaf).all(), f"{label} is not finite"
        assert np.any(leaf != 0), f"{label} is zero, so this parameter is not used"
    per_device = [predict(_select_device(stacked, n), x) for n in range(_DEVICES)]
    stacked_outputs = jax.jit(jax.vmap(learner.predict, (0, None)))(stacked, x)
    assert_trees_close(stacked_outputs, jnp.stack(per_device), "stacked or device by device")
    with jax.enable_x64(True):
        wide = supervised_learner(model, optax.sgd(0.1))
        device = jax.eval_shape(wide.init, jax.random.key(0))
        out = jax.eval_shape(wide.predict, device, _random_inputs(input_shape, tokens))
        assert_float64((device.params, out), f"model {name!r}")


def _random_inputs(input_shape: tuple[int, ...], tokens: int) -> jax.Array:
    shape = (_EXAMPLES, *input_shape)
    if tokens:
        return jax.random.randint(jax.random.key(2), shape, 0, tokens)
    return jax.random.normal(jax.random.key(2), shape)


def _select_device(stacked: Device, n: int) -> Device:
    return jax.tree.map(lambda leaf: leaf[n], stacked)
