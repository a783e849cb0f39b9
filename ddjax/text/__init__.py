"""Phrases, units and commands for messages, the order of names, and the reading of text files."""
