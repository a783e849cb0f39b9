"""Datasets of TensorFlow Datasets (TFDS), which are read without TensorFlow."""
