"""A single run: its training from start to end, the lines that it prints, and its stored models."""
