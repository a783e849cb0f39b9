"""Storage of runs: their records and folders, resuming them, and computing their costs without training."""
