"""Preprocessing, which is fitted to the training examples and then applied to all other examples."""
