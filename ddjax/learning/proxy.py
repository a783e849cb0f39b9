"""A proxy on each device: a second, small model, whose architecture is the same on all devices."""

import dataclasses
from typing import Any, NamedTuple

import jax

from ddjax.errors import InputError
from ddjax.learning.population import Population
from ddjax.types import Device, Learner, PyTree, StepInfo


class Pair(NamedTuple):
    """Parameters, gradients or optimizer states of a device's model and of its proxy."""

    model: Any
    proxy: Any


def with_proxy(learner: Learner, proxy: Learner) -> Learner:
    """Wrap a learner so that each device also trains a proxy model, which it uses for all communication.

    Model and proxy take every step on the same examples and with the same targets. The other devices receive the
    proxy's soft decisions and, if `parameters_every` is set, its parameters. The device's main model learns from other
    devices through the distillation targets. Only the main model is evaluated.

    The idea of a proxy comes from ProxyFL (Kalra et al., Nature Communications 2023), which has no reference set: model
    and proxy learn from each other on the private examples, and in every round each device passes its proxy on to
    another device.

    Args:
      learner: learner of the model.
      proxy: learner of the proxy; the same object for all devices.

    Raises:
      InputError: a learner uses DP-SGD.

    Examples:
      >>> small = ddjax.supervised_learner(ddjax.build_model("linear", (8, 8), 10), optax.sgd(0.05))
      >>> device = with_proxy(learner, small).init(jax.random.key(0))
      >>> device.params._fields
      ('model', 'proxy')
    """
    if learner.protected or proxy.protected:
        raise InputError(
            "the privacy guarantee epsilon does not hold with a proxy, because each step then has two gradients; "
            "leave out epsilon or proxy"
        )

    def pair(model: Device, proxy: Device) -> Device:
        return Device(*(Pair(*parts) for parts in zip(model, proxy, strict=True)))

    def gradient(
        key: jax.Array, params: Pair, batch: tuple, *public: Any, term: Any = None, **options: Any
    ) -> tuple[Pair, StepInfo]:
        def beside(partner: Learner, params: PyTree) -> dict[str, Any]:
            """Return the keyword argument that passes the extra loss `term`, if any, to the main model or to the proxy.

            The term also gets the outputs of `partner`, which is the other of these two models.
            """
            return (
                {"term": lambda seen: term(seen._replace(partner=partner.outputs(params, seen.inputs)))} if term else {}
            )

        model_gradient, info = learner.gradient(
            key, params.model, batch, *public, **beside(proxy, params.proxy), **options
        )
        proxy_gradient, proxy_info = proxy.gradient(
            key, params.proxy, batch, *public, **beside(learner, params.model), **options
        )
        return Pair(model_gradient, proxy_gradient), info._replace(soft_decisions=proxy_info.soft_decisions)

    def objective(params: Pair, *data: Any, **options: Any) -> jax.Array:
        return learner.objective(params.model, *data, **options) + proxy.objective(params.proxy, *data, **options)

    def update(device: Device, gradients: Pair) -> Device:
        return pair(
            learner.update(_get_model(device), gradients.model), proxy.update(_get_proxy(device), gradients.proxy)
        )

    return learner._replace(
        init=lambda key: pair(learner.init(key), proxy.init(key)),
        restart=lambda params: pair(learner.restart(params.model), proxy.restart(params.proxy)),
        gradient=gradient,
        update=update,
        predict=lambda device, x: learner.predict(_get_model(device), x),
        objective=objective,
        shares_pass=learner.shares_pass or proxy.shares_pass,
        outputs=lambda params, x: learner.outputs(params.model, x),
        features=lambda params, x: learner.features(params.model, x),
        forward=lambda params, x: learner.forward(params.model, x),
        example_losses=None,
        proxy=proxy,
        trained=lambda params: Pair(learner.trained(params.model), proxy.trained(params.proxy)),
    )


def _get_model(device: Device) -> Device:
    return Device(*(part.model for part in device))


def _get_proxy(device: Device) -> Device:
    return Device(*(part.proxy for part in device))


def proxy_population(population: Population) -> Population:
    """Return the population in which each device that has a proxy is replaced by its proxy."""
    groups = [group._replace(learner=group.learner.proxy or group.learner) for group in population.groups]
    return dataclasses.replace(population, groups=groups)


def get_proxies(devices: tuple[Device, ...]) -> tuple[Device, ...]:
    """Return the state of each device's proxy model; for a device without a proxy, return the device's own state."""
    return tuple(_get_proxy(device) if isinstance(device.params, Pair) else device for device in devices)


def set_proxies(devices: tuple[Device, ...], new: tuple[Device, ...]) -> tuple[Device, ...]:
    """Set the state of each device's proxy model to `new`; for a device without a proxy, set the device's own state."""
    return tuple(
        Device(*(part._replace(proxy=value) for part, value in zip(device, proxy, strict=True)))
        if isinstance(device.params, Pair)
        else proxy
        for device, proxy in zip(devices, new, strict=True)
    )
