"""Baselines of the optimization literature, written as `ddjax.method` takes them."""

import math
from collections.abc import Callable, Mapping
from typing import Any

import jax
import jax.numpy as jnp

from ddjax.algorithms.registry import ALGORITHMS, MethodSize, Preference
from ddjax.extensions.methods.entries import make_method_entry
from ddjax.extensions.methods.operations import Operations
from ddjax.learning.draws import count_from_fraction
from ddjax.mixing.compression import COMPRESSORS
from ddjax.registry import Parameter

_UNBIASED = "unbiased_random_k:0.1"


def _require_unbiased(net: Operations) -> float:
    return net.omega  # it refuses a biased compressor


def _register(
    title: str,
    operations: str,
    state: str | Callable,
    fixed_graph: bool = False,
    contracts: bool = False,
    warnings: tuple[Callable[[Any], str], ...] = (),
    parameters: Mapping[str, Parameter] | None = None,
    formulas: Mapping[str, Preference] | None = None,
    choco_step_size: Callable[[float, Callable], float] | None = None,
    **defaults: Any,
) -> Callable:
    def decorate(function: Callable) -> Callable:
        options: Any = {"operations": operations.split(), "contracts": contracts, "title": title, "defaults": defaults}
        options |= {"warnings": warnings, "parameters": parameters or {}, "formulas": formulas or {}}
        ALGORITHMS.add(make_method_entry(function, state, fixed_graph, choco_step_size=choco_step_size, **options))
        return function

    return decorate


def _as_divisor(step_size: Any) -> Any:
    """Let a dual variable stand still while a warm-up has the rate 0."""
    return jnp.where(step_size == 0, jnp.inf, step_size)


@_register("EXTRA", "mix prox", "c", fixed_graph=True)
def extra(s: Any, net: Operations, step_size: float) -> dict:
    """EXTRA (Shi, Ling, Wu, Yin, SIAM Journal on Optimization 2015), with `(I + W)/2` as its second matrix.

    With `l1_penalty`, this is PG-EXTRA by the same authors. The theory needs a symmetric `W`.
    """
    mixed = net.mix(s.x)
    return {"x": net.prox(mixed - step_size * net.grad(s.x) + s.c, step_size), "c": s.c + (mixed - s.x) / 2}


@_register("Scaffnew", "", "h", coin_probability=0.1)
def scaffnew(s: Any, net: Operations, step_size: float, coin_probability: float) -> dict:
    """Scaffnew, the federated ProxSkip (Mishchenko, Malinovsky, Stich, Richtárik, ICML 2022, algorithm 2).

    A round is one local step, after which the server averages with the probability `coin_probability`. The paper's
    choice depends on the problem, so it is not the default; in a study, give it as the formula `sqrt(mu/L)`.
    """
    local = s.x - step_size * (net.grad(s.x) - s.h)
    x = net.cond(net.coin(coin_probability), lambda: net.average(local), lambda: local)
    return {"x": x, "h": s.h + coin_probability / _as_divisor(step_size) * (x - local)}


@_register(
    "EF21",
    "compress prox participants",
    lambda x, net: {"g": (g := net.grad(x)), "mean": net.upload(g)},
    contracts=True,
    compressor="top_k:0.1",
)
def ef21(s: Any, net: Operations, step_size: float) -> dict:
    """EF21 (Richtárik, Sokolov, Fatkhullin, NeurIPS 2021, algorithm 2), whose first gradients are sent uncompressed.

    With `l1_penalty` and `participation`, this is EF21-Prox and EF21-PP (Fatkhullin et al. 2021).
    """
    x = net.prox(s.x[0] - step_size * s.mean, step_size)
    active = net.participants
    change = net.compress(net.grad(net.broadcast(x, mask=active), mask=active) - s.g)
    return {"x": x, "g": s.g + active[:, None] * change, "mean": s.mean + net.upload(change, mask=active, fill=0)}


_DIANA_STEP = Preference(lambda settings, size: 1 / (1 + size.variance), "the paper takes 1 / (1 + ω)")


@_register("DIANA", "compress prox", "h", formulas={"memory_step_size": _DIANA_STEP}, compressor=_UNBIASED)
def diana(s: Any, net: Operations, step_size: float, memory_step_size: float) -> dict:
    """DIANA (Mishchenko, Gorbunov, Takáč, Richtárik 2019, algorithm 1) without momentum, for unbiased compressors."""
    _require_unbiased(net)
    change = net.compress(net.grad(s.x) - s.h)
    estimate = s.h.mean(0) + net.upload(change)  # the server knows the mean of h from the earlier uploads
    return {
        "x": net.broadcast(net.prox(s.x[0] - step_size * estimate, step_size)),
        "h": s.h + memory_step_size * change,
    }


def _start_marina(x: jax.Array, net: Operations) -> dict:
    if not net.deterministic:
        return {"g": net.upload(net.full_grad(x))}
    return {"g": 0 * x[0], "last_gradient": 0 * x, "has_last_gradient": jnp.zeros(len(x), bool)}


def _choose_marina_probability(settings: Any, size: MethodSize) -> float:
    participating = count_from_fraction(settings.participation, settings.devices) / settings.devices
    balances_examples = settings.batch_size / (size.examples + settings.batch_size) if settings.batch_size else 1.0
    return min(participating / (1 + size.variance), balances_examples)


_MARINA_COIN = {"coin_probability": Preference(_choose_marina_probability, "it balances the costs of the two steps")}


@_register("MARINA", "compress participants", _start_marina, formulas=_MARINA_COIN, compressor=_UNBIASED)
def marina(s: Any, net: Operations, step_size: float, coin_probability: float) -> dict:
    """MARINA (Gorbunov, Burlachenko, Li, Richtárik, ICML 2021), for unbiased compressors.

    With full batches, a device keeps its last gradient, and so computes one per round. With minibatches of `b` out of
    `m` examples, this is VR-MARINA, in which a difference costs two gradients. With `participation`, this is PP-MARINA,
    whose `r` of `N` devices are drawn without replacement; all devices still receive, and send full gradients.

    By default, the probability of full gradients is `r/N / (1 + ω)`, and at most `b/(m + b)` for the mean `m`.
    """
    _require_unbiased(net)
    active = net.participants
    coin = net.coin(coin_probability)
    if net.deterministic:
        return _step_marina_with_full_batches(s, net, step_size, coin)
    x = s.x - step_size * net.broadcast(s.g)

    def correct() -> jax.Array:
        new, old = net.grad(x, s.x, mask=active)
        return s.g + net.upload(net.compress(new - old), mask=active)

    return {"x": x, "g": net.cond(coin, lambda: net.upload(net.full_grad(x)), correct)}


def _step_marina_with_full_batches(s: Any, net: Operations, step_size: float, coin: jax.Array) -> dict:
    """Compute a round in which no device repeats a gradient; masks select what each device computes and sends."""
    active = net.participants
    first = jnp.full(len(active), s.round == 0)
    heads = jnp.full(len(active), coin)  # these devices send their gradient
    tails = active & ~coin  # these send a compressed difference
    lacking = first | (tails & ~s.has_last_gradient)  # their `last_gradient` is zero
    old = net.cond(lacking.any(), lambda: s.last_gradient + net.full_grad(s.x, mask=lacking), lambda: s.last_gradient)
    g = s.g + net.upload(old, mask=first)
    x = s.x - step_size * net.broadcast(g)
    new = net.full_grad(x, mask=heads | tails)
    g = jnp.where(coin, net.upload(new, mask=heads), g + net.upload(net.compress(new - old), mask=tails))
    return {"x": x, "g": g, "last_gradient": new, "has_last_gradient": heads | tails}


def _start_beer(x: jax.Array, net: Operations) -> dict:
    return dict.fromkeys(("v", "last"), net.full_grad(x)) | dict.fromkeys(("h", "g", "h_gap", "g_gap"), 0 * x)


def _choose_beer_step(contraction: float, estimate: Callable) -> float:
    return min(estimate({"corrects_drift"}), 0.5)  # larger steps oscillate even without compression


def _choose_lead_step(contraction: float, estimate: Callable) -> float:
    return 0.1 / max(1 - contraction, 0.1)


@_register(
    "BEER",
    "compress mix",
    _start_beer,
    fixed_graph=True,
    contracts=True,
    choco_step_size=_choose_beer_step,
    compressor="top_k:0.1",
)
def beer(s: Any, net: Operations, step_size: float, choco_step_size: float) -> dict:
    """BEER (Zhao, Li, Li, Richtárik, Chi, NeurIPS 2022, algorithm 1): gradient tracking with compressed differences.

    `h` and `g` are the public copies of `x` and of the tracker `v`, and `h_gap` is `(W − I) h`.
    """
    x = s.x + choco_step_size * s.h_gap - step_size * s.v
    gradient = net.grad(x)
    v = s.v + choco_step_size * s.g_gap + gradient - s.last
    dh = net.compress(x - s.h)
    dg = net.compress(v - s.g)
    mixed_dh, mixed_dg = net.mix(dh, dg)
    gaps = {"h_gap": s.h_gap + mixed_dh - dh, "g_gap": s.g_gap + mixed_dg - dg}
    return {"x": x, "v": v, "last": gradient, "h": s.h + dh, "g": s.g + dg, **gaps}


def _warn_of_biased_lead(run: Any) -> str:
    spec = run.record.compressor
    if not COMPRESSORS.parse(spec).build().shrinks:
        return ""
    return f"lead needs an unbiased compressor, and usually diverges with {spec}; use bits:4, or --algorithm=beer"


@_register(
    "LEAD",
    "compress mix",
    "d h h_gap",
    fixed_graph=True,
    warnings=(_warn_of_biased_lead,),
    choco_step_size=_choose_lead_step,
    compressor="bits:4",
    memory_step_size=0.5,
)
def lead(s: Any, net: Operations, step_size: float, choco_step_size: float, memory_step_size: float) -> dict:
    """LEAD (Liu, Li, Wang, Tang, Yan, ICLR 2021, algorithm 1), without the plain gradient step that precedes its loop.

    `d` is the dual variable, `h` is the public copy, and `h_gap` is `(W − I) h`. The default compressor is ddjax's
    unbiased rounding to 4 bits, not the paper's blockwise quantizer. With the compressor `identity`, the update is that
    of NIDS (Li, Shi, Yan, IEEE Transactions on Signal Processing 2019).
    """
    local = s.x - step_size * net.grad(s.x)
    change = net.compress(local - step_size * s.d - s.h)
    gap = net.mix(change) - change
    d = s.d - choco_step_size / (2 * _as_divisor(step_size)) * (s.h_gap + gap)
    copies = {"h": s.h + memory_step_size * change, "h_gap": s.h_gap + memory_step_size * gap}
    return {"x": local - step_size * d, "d": d, **copies}


def _choose_svrg_probability(settings: Any, size: MethodSize) -> float:
    return min(settings.batch_size / size.examples, 1.0) or 1.0


_SVRG_COIN = {"coin_probability": Preference(_choose_svrg_probability, "it gives one full gradient per epoch")}


@_register("L-SVRG", "prox", lambda x, net: {"w": x, "full": net.full_grad(x)}, formulas=_SVRG_COIN)
def l_svrg(s: Any, net: Operations, step_size: float, coin_probability: float) -> dict:
    """Loopless SVRG (Kovalev, Horváth, Richtárik, ALT 2020), with a server that averages the devices' estimates.

    By default, the probability of full gradients is `b/m`, for minibatches of `b` out of `m` examples on average.
    """
    new, old = net.grad(s.x, s.w)
    x = net.prox(s.x - step_size * net.average(new - old + s.full), step_size)
    coin = net.coin(coin_probability)
    w, full = net.cond(coin, lambda: (s.x, net.full_grad(s.x)), lambda: (s.w, s.full))
    return {"x": x, "w": w, "full": full}


def _is_factored(shape: tuple[int, ...], rank: int) -> bool:
    return len(shape) == 2 and rank * sum(shape) < math.prod(shape)


def _replace_nonzero_rows(old: jax.Array, new: jax.Array) -> jax.Array:
    return old.at[: len(new)].set(jnp.where(new.any(1, keepdims=True), new, old[: len(new)]))


def _start_powersgd(x: jax.Array, net: Operations) -> dict:
    return {"error": 0 * x, "velocity": 0 * x[0], "right": jax.random.normal(net.key(), x[0].shape)}


@_register("PowerSGD", "", _start_powersgd, parameters={"rank": Parameter("Rank of the factors.", 1, default=2)})
def powersgd(s: Any, net: Operations, step_size: float, momentum: float, weight_decay: float, rank: int) -> dict:
    """PowerSGD (Vogels, Karimireddy, Jaggi, NeurIPS 2019, algorithms 1 and 2), with a server for its two all-reduces.

    One power iteration approximates each matrix of the mean gradient, and starts from the last round's right factor,
    which is kept in the first rows of that matrix in `right`. A row that vanishes, as with a zero gradient, keeps its
    earlier value. Vectors, and matrices whose factors would be larger, are averaged exactly. As in the authors' code,
    weight decay and Nesterov momentum follow the compression; unlike there, BatchNorm's scales decay, too.
    """
    decay = weight_decay * s.x
    layers = net.to_layers(net.grad(s.x) - decay + s.error, matrices=True)
    matrices = {name: layer for name, layer in layers.items() if _is_factored(layer.shape[1:], rank)}
    starts = net.to_layers(s.right, matrices=True)
    with jax.default_matmul_precision("highest"):
        sketches = {name: starts[name][: min(rank, *m.shape[1:])] @ m.mT for name, m in matrices.items()}
        means = net.average(layers | sketches)
        basis = {name: jnp.linalg.qr(means[name][0].T).Q.T for name in matrices}  # once, for all devices
        right = net.average({name: basis[name] @ m for name, m in matrices.items()}) if matrices else {}
        decoded = means | {name: basis[name].T @ right[name] for name in matrices}
    errors = {name: layers[name] - decoded[name] if name in matrices else 0 * layers[name] for name in layers}
    starts |= {name: _replace_nonzero_rows(starts[name], right[name][0]) for name in matrices}
    gradient = net.from_layers(decoded)[0] + decay[0]
    velocity = momentum * s.velocity + gradient
    x = s.x - step_size * (gradient + velocity)
    return {"x": x, "velocity": velocity, "error": net.from_layers(errors), "right": net.from_layers(starts)}
