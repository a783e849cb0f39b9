"""Descriptions of an experiment in words: its data, messages, privacy guarantee and execution strategies."""
