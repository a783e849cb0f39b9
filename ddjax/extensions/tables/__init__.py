"""Tabular data: one table class for CSV, Parquet, Arrow, JSON and DataFrames, and the encoding of columns as inputs."""
