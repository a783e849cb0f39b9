"""Dataset readers, which convert the splits of files or of in-memory objects to tables or arrays."""
