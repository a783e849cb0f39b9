"""An Equinox model as a pair of functions: `ddjax train --include=equinox_model.py --models=equinox_mlp`."""

import equinox as eqx
import jax


def equinox_mlp(num_classes):
    def construct(key, x):
        first, last = jax.random.split(key)
        hidden, out = eqx.nn.Linear(x[0].size, 32, key=first), eqx.nn.Linear(32, num_classes, key=last)
        return eqx.nn.Sequential([hidden, eqx.nn.Lambda(jax.nn.relu), eqx.nn.Dropout(0.1), out])

    def init(key, x):
        return eqx.filter(construct(key, x), eqx.is_inexact_array)

    def apply(params, x, key, inference):
        model = eqx.nn.inference_mode(eqx.combine(params, construct(key, x)), inference)
        return jax.vmap(lambda x, key: model(x.ravel(), key=key))(x, jax.random.split(key, len(x)))

    return init, apply
