"""Helpers that several test files share, and the scripts that record a release."""
