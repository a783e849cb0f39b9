"""pFedMe: each device keeps a personalized model that a proximal term ties to the global model."""

import jax

from ddjax.algorithms.fedavg import CLIENT_SETTINGS, PERSONALIZED, build_fedavg
from ddjax.algorithms.registry import ALGORITHMS
from ddjax.algorithms.variants import Update, Uploads, Variant
from ddjax.backend.limits import MOST_STEPS
from ddjax.errors import check_number
from ddjax.learning import LocalStep, Population
from ddjax.mixing import Compressor
from ddjax.registry import Argument, integer_in_range, number_in_range
from ddjax.stacked import fill_missing, replicate_tree, scale, subtract, weighted_sum, without_statistics
from ddjax.types import Algorithm, Device, PyTree


def pfedme(
    population: Population,
    strength: float = 15.0,
    inner_steps: int = 5,
    inner_rate: float = 0.05,
    *,
    server_step_size: float = 1.0,
    fraction: float = 1.0,
    compressor: Compressor | None = None,
) -> Algorithm:
    """Personalization with Moreau envelopes (pFedMe; Dinh, Tran, Nguyen, NeurIPS 2020, algorithm 1).

    On each minibatch, a device takes `K` gradient steps on `loss(θ) + λ/2 ‖θ − w‖²`, where `θ` is its personalized
    model and `w` is its copy of the global model. The device's optimizer then takes one step on `w` with the gradient
    `λ (w − θ)`. The server adds `β` times the weighted mean of the devices' updates to the global model. A device
    predicts with its last `θ`. As in the library PFLlib, only the drawn devices train; in the authors' code, all
    devices do. Both implementations add a weight decay of 0.001 to the inner steps, which ddjax leaves out.

    Args:
      population: devices of one architecture.
      strength: `λ > 0`.
      inner_steps: `K`.
      inner_rate: step size of the `K` steps, which must be below `2 / λ`.
      server_step_size: `β`.
      fraction: `C` in (0, 1], the fraction of the devices that take part in a round.
      compressor: compression of messages, as in `ServerLink`.

    Raises:
      InputError: the devices have several architectures, or a number is out of bounds.

    Examples:
      >>> ddjax.pfedme(population).message_bytes(problem).up
      {'parameters': 2600}
    """
    check_number("the strength of pfedme", strength, positive=True)
    check_number("the inner step size of pfedme", inner_rate, maximum=2 / strength, positive=True)

    def step(tools: LocalStep, device: Device, personal: PyTree) -> tuple[Device, PyTree]:
        def pull(personal: PyTree) -> PyTree:
            return scale(strength, subtract(without_statistics(device.params), personal))

        def descend(_: jax.Array, personal: PyTree) -> PyTree:
            gradient = tools.gradient_at(personal)
            return subtract(personal, fill_missing(scale(inner_rate, subtract(gradient, pull(personal))), gradient))

        personal = jax.lax.fori_loop(0, inner_steps, descend, personal)
        return tools.update(device, fill_missing(pull(personal), subtract(device.params, personal))), personal

    def aggregate(uploads: Uploads) -> Update:
        return Update(weighted_sum(server_step_size * uploads.weights, uploads.updates))

    variant = Variant(
        init=lambda key, params, problem: ((), replicate_tree(params, population.size)),
        local=lambda clients: {"step": step, "carried": clients.received},
        finish=lambda clients, params, steps, carried: (params, carried),
        aggregate=aggregate,
        personalize=lambda params, server, memory: memory,
    )
    return build_fedavg(population, "pfedme", variant, fraction=fraction, compressor=compressor)


_ARGUMENTS = (
    Argument("LAMBDA", number_in_range(0, positive=True), optional=True),
    Argument("STEPS", integer_in_range(1, MOST_STEPS), optional=True),
    Argument("RATE", number_in_range(0, positive=True), optional=True),
)
ALGORITHMS.add(
    PERSONALIZED(
        "pfedme",
        pfedme,
        _ARGUMENTS,
        settings=CLIENT_SETTINGS | {"server_step_size": "server_step_size"},
        title="pFedMe",
        recommended={"local_steps": 20},
    )
)
