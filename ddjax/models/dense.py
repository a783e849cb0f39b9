"""Dense layer that is fast on CPUs when it is vectorized over many simulated devices.

Kernels have the shape `[out, in]`, and products of kernels and inputs have the shape `[out, B]`. With few outputs,
XLA's batched matrix multiplication takes two to five times as long if the kernels have the shape `[in, out]`.
"""

import jax
import jax.numpy as jnp
from flax import nnx
from jax import lax

from ddjax.backend.derivatives import allow_forward_mode
from ddjax.backend.plan import current_plan
from ddjax.backend.purposes import is_tracing_for


def _multiply(kernel: jax.Array, x: jax.Array) -> jax.Array:
    return jnp.einsum("oi,bi->ob", kernel, x)


def _multiply_stacked(size: int, batched: list[bool], kernel: jax.Array, x: jax.Array) -> tuple[jax.Array, bool]:
    """Vectorize `_multiply` over devices; inputs that all of them share are transposed once for all chunks."""
    if batched[1]:
        return jax.vmap(_multiply, (0 if batched[0] else None, 0))(kernel, x), True
    # Without the barriers, XLA transposes `x` within each multiplication, and copies a chunk's kernels twice.
    columns = lax.optimization_barrier(x.T.ravel()).reshape(x.shape[::-1])
    return jnp.einsum("noi,ib->nob", lax.optimization_barrier(kernel), columns), True


_multiply_on_cpu = jax.custom_batching.custom_vmap(_multiply)
_multiply_on_cpu.def_vmap(_multiply_stacked)


@jax.custom_vjp
def kernel_matmul(kernel: jax.Array, x: jax.Array) -> jax.Array:
    """Multiply a kernel `[out, in]` by inputs `[B, in]`; return `[out, B]`."""
    # Evaluations gain nothing from the transposition, and reverse mode cannot differentiate a `custom_vmap`.
    is_training = not (is_tracing_for("evaluation") or is_tracing_for("differentiation"))
    transposes = is_training and current_plan().hardware.is_cache_bound
    return _multiply_on_cpu(kernel, x) if transposes else _multiply(kernel, x)


def _matmul_forward(kernel, x):
    return kernel_matmul(kernel, x), (kernel, x)


def _matmul_backward(residuals, g):
    kernel, x = residuals
    g = lax.optimization_barrier(g)
    return jnp.einsum("ob,bi->oi", g, x), jnp.einsum("ob,oi->bi", g, kernel)


kernel_matmul.defvjp(_matmul_forward, _matmul_backward)


def _zero_nonfinite(x: jax.Array) -> jax.Array:
    """Keep infinities and NaNs out of a sum over examples; the weight 0, which their norm gives them, would not."""
    return jnp.where(jnp.isfinite(x), x, 0)


@jax.custom_vjp
def _record_norms(outputs: jax.Array, x: jax.Array, squares: jax.Array) -> jax.Array:
    return outputs


def _record_norms_backward(x, g):
    # The gradient of an example is the outer product of g and (x, 1).
    return _zero_nonfinite(g), jnp.zeros_like(x), jnp.sum(g**2, axis=1) * (jnp.sum(x**2, axis=1) + 1)


_record_norms.defvjp(lambda outputs, x, squares: (outputs, x), _record_norms_backward)


class Dense(nnx.Module):
    """Dense layer, `x [B, in] → [B, out]`.

    DP-SGD has a fast path, which clips per-example gradients about ten times as fast. This path requires that all
    parameters of a model belong to `Dense` layers, and that each layer is applied exactly once to each example. A
    module declares this by setting the class attribute `applies_dense_once = True`. The attribute promises that the
    module calls each of its submodules exactly once, on an input with one row per example, and does not use the
    submodules' parameters in any other way. All modules of the model must set the attribute. The declaration is not
    inherited, because a subclass may use the layers differently, and wrong norms would void the privacy guarantee.

    Attributes:
      kernel: weights `[out, in]`.
      bias: biases `[out]`.
      squares: dummy array `[B]` of zeros, which is used only to obtain per-example gradient norms; `None` if these
        norms are not needed. If the loss is a sum over examples, the gradient of the loss with respect to `squares`
        holds each example's squared gradient norm.
    """

    applies_dense_once = True
    squares: jax.Array | None = None

    def __init__(self, in_features: int, out_features: int, rngs: nnx.Rngs):
        self.kernel = nnx.Param(nnx.initializers.lecun_normal()(rngs.params(), (in_features, out_features)).T)
        self.bias = nnx.Param(jnp.zeros(out_features))

    def __call__(self, x: jax.Array) -> jax.Array:
        """Map `x` `[B, in]` to `[B, out]`."""
        inputs = x if self.squares is None else _zero_nonfinite(x)
        outputs = (allow_forward_mode(kernel_matmul)(self.kernel[...], inputs) + self.bias[...][:, None]).T
        return outputs if self.squares is None else _record_norms(outputs, x, self.squares)
