"""Readers: each turns the files of one format, or in-memory objects, into tables or arrays by split."""
