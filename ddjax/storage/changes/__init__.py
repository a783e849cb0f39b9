"""Whether the code and the data of stored work have changed, so that the work must not continue."""
