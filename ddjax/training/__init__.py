"""A single run from start to end, with its folder, its checkpoints and its figures."""
