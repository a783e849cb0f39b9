"""Decoding and preprocessing of images, audio and signals."""
