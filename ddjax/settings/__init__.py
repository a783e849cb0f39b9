"""The settings of a run: their declarations, their conversion from flags and keywords, and which of them it uses."""
