"""Readers of graphs and of mixing matrices."""
