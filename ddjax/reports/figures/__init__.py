"""Figures: a common style, learning curves, communication graphs and confusion matrices."""
