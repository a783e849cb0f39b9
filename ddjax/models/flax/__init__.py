"""Users' JAX models: modules of Flax NNX and Flax Linen, and pairs of functions `(init, apply)`.

`conventions` reads from a signature how a model is called. `functional` wraps Linen modules and pairs as NNX modules,
and `split` turns any NNX module into a pure function. `examination` traces that function once to learn what the model
does, and `substitution` exchanges its convolutions and poolings for faster ones.
"""
