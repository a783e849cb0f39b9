"""Consensus rules, by which the devices of `distillation` turn their messages into distillation targets."""
