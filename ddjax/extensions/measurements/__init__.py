"""Evaluations after the last round: privacy audit, personalization, devices that did not train, and extra metrics."""
