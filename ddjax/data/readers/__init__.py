"""Dataset readers. Each converts one file format, or in-memory objects, to a table or to arrays for each split."""
