"""Division of a dataset into private examples, local test sets, validation examples and the reference set."""
