"""Hashes of a user's Python objects, of the flags that they read, and of what they compute."""
