"""Trained models of a run: how they are stored, and how they predict."""
