"""A Keras 3 model as a pair of functions: `ddjax train --include=keras_model.py --models=keras_mlp`.

Set the environment variable `KERAS_BACKEND=jax`. All devices start from the weights that Keras draws.
"""

import jax
import keras
from keras import layers


def keras_mlp(num_classes):
    with jax.ensure_compile_time_eval():  # Keras cannot create its variables while JAX traces
        keras.utils.set_random_seed(0)
        hidden = layers.Flatten(), layers.Dense(32), layers.BatchNormalization(momentum=0.9), layers.ReLU()
        model = keras.Sequential([keras.Input((8, 8)), *hidden, layers.Dropout(0.1), layers.Dense(num_classes)])
    others = model.non_trainable_variables
    statistics = [place for place, variable in enumerate(others) if variable.dtype != "uint32"]  # the rest are seeds

    def init(key, x):
        return [variable.value for variable in model.trainable_variables], [others[place].value for place in statistics]

    def apply(params, state, x, key, training):
        values = [*jax.random.bits(key, (len(others), 2))]
        for place, value in zip(statistics, state, strict=True):
            values[place] = value
        outputs, values = model.stateless_call(params, values, x, training=training)
        return outputs, [values[place] for place in statistics]

    return init, apply
