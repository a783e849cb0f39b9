"""A Haiku model as a pair of functions: `ddjax train --include=haiku_model.py --models=haiku_mlp`."""

import haiku as hk
import jax


def haiku_mlp(num_classes):
    @hk.transform_with_state
    def model(x, is_training):
        x = hk.BatchNorm(True, True, decay_rate=0.9)(hk.Linear(32)(hk.Flatten()(x)), is_training)
        x = hk.dropout(hk.next_rng_key(), 0.1, x) if is_training else x
        return hk.Linear(num_classes)(jax.nn.relu(x))

    def init(key, x):
        return model.init(key, x, is_training=True)

    def apply(params, state, x, key, is_training):
        return model.apply(params, state, key, x, is_training)

    return init, apply
