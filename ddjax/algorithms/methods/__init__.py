"""Optimization methods that are written with `ddjax.method`."""

from ddjax.algorithms.methods import baselines

__all__ = ["baselines"]
