"""Simulation: compile an algorithm for a problem, run and evaluate it, and save checkpoints."""

from ddjax.simulation.accounting import Bytes
from ddjax.simulation.checkpoint import Checkpoints
from ddjax.simulation.metrics import Measures
from ddjax.simulation.runner import Evaluation, Progress, iterate, run
from ddjax.simulation.selection import SELECTIONS, Candidates, SelectionRule, with_client_selection
from ddjax.simulation.simulation import Simulation
from ddjax.simulation.totals import Snapshot

__all__ = [
    "SELECTIONS",
    "Bytes",
    "Candidates",
    "Checkpoints",
    "Evaluation",
    "Measures",
    "Progress",
    "SelectionRule",
    "Simulation",
    "Snapshot",
    "iterate",
    "run",
    "with_client_selection",
]
