"""Optimization methods that are written as one function of flat arrays `[N, P]` (see `ddjax.method`)."""
