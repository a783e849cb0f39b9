"""The function `ddjax.make_run_function`."""

from collections.abc import Callable
from typing import Any, Unpack

import jax
import jax.numpy as jnp
import numpy as np

from ddjax.api.keywords import TrainKeywords
from ddjax.api.translation import errors_in_keywords, read_keywords
from ddjax.backend import sharding, unstable
from ddjax.backend.derivatives import find_jumps
from ddjax.backend.memo import hand_over_results
from ddjax.backend.purposes import tracing_for
from ddjax.errors import InputError, warn_user
from ddjax.experiments.construction import execution
from ddjax.experiments.construction.experiment import Experiment, build_experiment
from ddjax.experiments.construction.factory import OPTIONAL
from ddjax.experiments.construction.rules import Sources, decide
from ddjax.settings.checks import unused_settings
from ddjax.settings.fields import Role, Sweep
from ddjax.settings.measurements import enabled_measurements
from ddjax.settings.parameters import setting_fields
from ddjax.settings.record import Origin
from ddjax.settings.request import GivenSettings
from ddjax.settings.settings import Settings
from ddjax.simulation.pure import compute_run_metrics
from ddjax.simulation.simulation import open_core
from ddjax.types import Algorithm, Problem


def make_run_function(**settings: Unpack[TrainKeywords]) -> Callable[..., dict[str, jax.Array]]:
    """Make a whole run into a pure function, which works under your own `jax.jit`, `jax.vmap` and `jax.grad`.

    The function is `run(key, **hyperparameters) → metrics`. The key determines the initialization, the minibatches and
    all other draws of training, whereas the setting `seed` fixes the data and the graph. With `jax.random.key(seed)`,
    the results equal those of `ddjax.train` up to rounding. The hyperparameters are scalars, such as `learning_rate`,
    which replace the values in `settings`. They are taken literally, so 0 does not select a default. To vary
    `weight_decay`, `sam_radius` or `gradient_noise`, give it a positive value in `settings`.

    The metrics are arrays `[T]` over all evaluations, including round 0. They are named as in `metrics.csv`: `round`,
    `accuracy_mean` (or `mse_mean`) and its relatives, `loss`, `distillation_loss`, `disagreement`, `device_steps` and
    `bytes_sent_total`. The last two are floating-point numbers. A run does not stop when it diverges; the Boolean array
    `diverged` marks the evaluations that have no meaning.

    An accuracy has no useful gradient, so differentiate `loss` or `mse_mean`. Derivatives treat the compressors `uint8`
    and `float16` as the identity (the straight-through estimator). A run with coarser rounding, signs or top-k choices
    has no derivative, and differentiating it causes a warning. Jumps at thresholds, as in the gradient of ReLU or in
    `dynamic_averaging`, are ignored without a warning. DP-SGD, `gossip` and a few other algorithms contain loops of
    unknown length, which JAX differentiates only in forward mode.

    The function is a pytree whose leaves are the data; pass it as an argument of a jitted function to keep a large
    dataset out of the compiled program.

    Args:
      **settings: the keywords of `ddjax.train`, except those for files, processes and measurements after training.

    Raises:
      InputError: a setting is unsuitable or has no effect, or the algorithm needs a step outside of JAX. The returned
        function raises it for a hyperparameter that the run does not have.

    Examples:
      >>> import jax
      >>> run = ddjax.make_run_function(algorithm="dsgd", models="linear", devices=4, rounds=20, eval_every=10)
      >>> metrics = jax.vmap(lambda rate: run(jax.random.key(0), learning_rate=rate))(jax.numpy.array([0.01, 0.1]))
      >>> metrics["accuracy_mean"].shape, metrics["bytes_sent_total"][0].tolist()
      ((2, 3), [0.0, 208000.0, 416000.0])
    """
    with errors_in_keywords(settings), hand_over_results(), unstable.eval_context():  # the caller may be tracing
        request = read_keywords(settings, sweeping=False)
        chosen = decide(Sources(request.list_decisions(), request.inherited))
        experiment = build_experiment(chosen, sharding.make_device_mesh(jax.local_devices()[:1]))
        chosen = experiment.record  # with the values that the build has derived
        _check_purity(experiment, request)
        zeros = jax.tree.map(np.asarray, experiment.simulation.zeros())
        # Arrays that are not bound to a mesh follow the caller's other arguments to any accelerator.
        data = jax.device_put(jax.device_get(experiment.problem))
    default_rate = experiment.default_rate
    constant_weight_rate = default_rate and default_rate.constant_weight_rate
    simulation = experiment.simulation
    fields = setting_fields(chosen)
    used = experiment.record.used.intersection(
        () if open_core(simulation).compiles_values else simulation.hyperparameters
    )
    keys = {fields[key].name: key for key in sorted(used) if fields[key].role is Role.HYPERPARAMETER}

    @jax.custom_jvp
    def watch_derivative(hyperparameters: dict[str, Any]) -> dict[str, Any]:
        return hyperparameters

    @watch_derivative.defjvp
    def warn_of_jumps(primals: tuple, tangents: tuple) -> tuple:
        def step(state: Any, hyperparameters: dict[str, Any]) -> Any:
            return make_algorithm(hyperparameters).round(jax.random.key(0), state, data)[0]

        with tracing_for("differentiation"):
            jumps = find_jumps(step, simulation.shapes.state, dict.fromkeys(primals[0], 1.0))
        if jumps:
            warn_user(
                f"this run is not differentiable, because its rounds use {' and '.join(jumps)}; the gradient ignores "
                "these jumps and can be far off, so use finite differences"
            )
        return primals[0], tangents[0]

    def make_algorithm(hyperparameters: dict[str, Any]) -> Algorithm:
        return open_core(simulation).make(simulation.hyperparameters | hyperparameters)

    def run(problem: Problem, key: jax.Array, **hyperparameters: Any) -> dict[str, jax.Array]:
        for name, value in hyperparameters.items():
            if name in OPTIONAL and keys.get(name, name) not in simulation.hyperparameters:
                raise InputError(f"to vary {name}, give it a positive value in make_run_function")
            if name not in keys:
                raise InputError(f"{name} is not a hyperparameter of this run, which has {', '.join(keys) or 'none'}")
            if isinstance(value, list | tuple) or jnp.ndim(value):
                raise InputError(f"{name} takes one number; for several values, use jax.vmap")
        if key.shape != (() if jnp.issubdtype(key.dtype, jax.dtypes.prng_key) else jax.random.PRNGKey(0).shape):
            raise InputError("the first argument must be one key, such as jax.random.key(0); for several, use jax.vmap")
        typed = jax.random.wrap_key_data(key) if key.shape else key
        if "distillation_weight" in hyperparameters and chosen.get_origin("polyak_limit") is Origin.PREFERRED:
            hyperparameters.setdefault("polyak_limit", 0.0)  # as in `train`, a given weight is constant
            if constant_weight_rate:
                hyperparameters.setdefault("learning_rate", constant_weight_rate)
        if "distillation_weight" in hyperparameters and chosen.get_origin("distillation_warmup") is Origin.PREFERRED:
            hyperparameters.setdefault("distillation_warmup", 0)
        hyperparameters = {keys[name]: value for name, value in hyperparameters.items()}
        with execution.precision_scope(chosen):
            algorithm = make_algorithm(watch_derivative(hyperparameters))
            sizes = simulation.message_bytes
            return compute_run_metrics(algorithm, problem, typed, zeros, sizes, chosen.rounds, chosen.eval_every)

    return jax.tree_util.Partial(jax.jit(run), data)


def _check_purity(experiment: Experiment, request: GivenSettings) -> None:
    """Raise `InputError` if a run needs something that a pure function cannot do."""
    settings = experiment.record
    fields = setting_fields(Settings)
    if "start" in experiment.algorithm.extras:
        raise InputError(f"{settings.algorithm} solves equations outside of JAX, so it cannot be a pure function")
    for name, score in experiment.customization.scores:
        is_compiled = score is experiment.customization.loss and experiment.problem.private_test is None
        if score.is_joint and not is_compiled:
            raise InputError(f"the host computes {name} from whole test sets, so it cannot be part of a pure function")
    if (settings.precision == "float64") != jax.enable_x64.value:
        raise InputError("give --precision=float64 and set JAX's option jax_enable_x64, or do neither")
    present = request.present - request.inherited - {"recommended", "include"}
    names = [name for name in present if fields[name].role is Role.OUTPUT or fields[name].sweep is not Sweep.LIST]
    names += unused_settings(settings, present)
    if experiment.simulation.timing:
        names.append("clock")
    names += [choice.spec for choice in enabled_measurements(settings)]
    if names:
        raise InputError(f"{', '.join(sorted(names))} would have no effect on the function of this run; leave it out")
