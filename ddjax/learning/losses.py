"""Losses on private examples, and divergences between a device's soft decision `s` and its distillation target `z`.

A divergence between class probabilities is a function `(log_s [b, K], z [b, K]) → [b]`. It takes `log s`, which stays
exact if `s` underflows. The gradient treats targets as constants. Targets need not sum to one; for example, the
consensus rule named `tracking` clips each entry of a target to [0, 1] without normalizing the target.
"""

from collections.abc import Callable

import jax
import jax.numpy as jnp
from jax.scipy.special import xlogy

from ddjax.registry import Entry, Registry, TitledEntry

Divergence = Callable[[jax.Array, jax.Array], jax.Array]


def softmax_cross_entropy(logits: jax.Array, labels: jax.Array) -> jax.Array:
    """Compute `−log softmax(logits)[label]`, `[B, K], [B] → [B]`."""
    # The label is chosen by a mask, because the derivative of an indexed read is a scatter, which is slow on a CPU.
    mask = labels[:, None] == jnp.arange(logits.shape[-1])[None]
    return -jnp.where(mask, jax.nn.log_softmax(logits), 0).sum(-1)


def lift_masked_logits(logits: jax.Array) -> jax.Array:
    """Replace logits that a model suppresses, as with −1e9 or −∞, by a constant just below the others of their row.

    The probabilities hardly change, but differences of logits stay finite and do not set the range of a message.
    """
    constant = jax.lax.stop_gradient(logits)
    largest = constant.max(-1, keepdims=True)
    is_masked = constant <= -100 * jnp.maximum(abs(largest), 10)
    least = jnp.where(is_masked, largest, constant).min(-1, keepdims=True)
    return jnp.where(is_masked, least - 10, logits)


def next_token_loss(logits: jax.Array, tokens: jax.Array, last: jax.Array) -> jax.Array:
    """Sum the next-token cross-entropy `−log softmax(logits)` over all positions of a text, ignoring padding.

    Args:
      logits: outputs after each token, `[B, L, K]`.
      tokens: token ids `[B, L]`; the id 0 is padding, which occurs only at the end.
      last: `[B]` label for the last position of each text: the class of the token that follows the text. A token's
        class is its id minus 1.

    Returns:
      The sum for each text, `[B]`.
    """
    next_classes = jnp.pad(tokens[:, 1:], ((0, 0), (0, 1))) - 1  # −1 where no token follows
    is_last = jnp.arange(tokens.shape[1]) == (tokens > 0).sum(1, keepdims=True) - 1
    classes = jnp.where(is_last, last[:, None], next_classes)[..., None]
    chosen = jnp.where(classes == jnp.arange(logits.shape[-1]), logits, 0).sum(-1)
    return jnp.where(classes[..., 0] >= 0, jax.nn.logsumexp(logits, -1) - chosen, 0).sum(1)


def squared_error(outputs: jax.Array, targets: jax.Array) -> jax.Array:
    """Compute `‖f − y‖²`, `[…, B, K], [B, K] → […, B]`.

    In regression, this is both the loss on private examples and the distillation loss.
    """
    return jnp.sum((outputs - targets) ** 2, axis=-1)


def squared_euclidean(log_s: jax.Array, z: jax.Array) -> jax.Array:
    """Compute `‖s − z‖²`, the divergence that Bistritz, Mann, Bambos (NeurIPS 2020) use."""
    return jnp.sum((jnp.exp(log_s) - z) ** 2, axis=-1)


def kl(log_s: jax.Array, z: jax.Array) -> jax.Array:
    """Compute `KL(z ‖ s) = Σ z log(z / s)`, in nats.

    Knowledge distillation uses this direction of the divergence (Hinton, Vinyals, Dean 2015).
    """
    return jnp.sum(xlogy(z, z) - z * log_s, axis=-1)


def cross_entropy(log_s: jax.Array, z: jax.Array) -> jax.Array:
    """Compute `−Σ z log s`, in nats: `kl` plus the entropy of `z`, so both have the same gradient in `s`."""
    return -jnp.sum(z * log_s, axis=-1)


def jensen_shannon(log_s: jax.Array, z: jax.Array) -> jax.Array:
    """Compute `½ KL(s ‖ m) + ½ KL(z ‖ m)` with `m = (s + z) / 2`, in nats (Lin 1991).

    This divergence is at most `log 2` on the simplex.
    """
    s = jnp.exp(log_s)
    log_m = jnp.log(jnp.maximum((s + z) / 2, jnp.finfo(s.dtype).tiny))
    return jnp.sum(s * (log_s - log_m) + xlogy(z, z) - z * log_m, axis=-1) / 2


DIVERGENCES: Registry[Entry] = Registry("divergence")

for _divergence, _title in (
    (squared_euclidean, "squared distance"),
    (kl, "KL divergence"),
    (cross_entropy, "cross-entropy"),
    (jensen_shannon, "Jensen–Shannon divergence"),
):
    DIVERGENCES.add(TitledEntry(_divergence.__name__, lambda divergence=_divergence: divergence, title=_title))
