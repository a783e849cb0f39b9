"""Readers of files, folders and named datasets; each registers an entry in `DATASETS`."""
