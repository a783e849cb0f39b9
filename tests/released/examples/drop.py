# ddjax train --include=drop.py --learning_rate_schedule=drop:3 --consensus_step_size_schedule=drop:2
from ddjax.registry import Argument, Entry, integer_in_range
from ddjax.schedules import SCHEDULES, Schedule


def drop(after):
    """A tenth of the initial step size from round `after` on."""
    return Schedule(lambda initial, rounds: lambda t: initial * 0.1 ** (t >= after), stretches=False, power=0.0)


SCHEDULES.add(Entry("drop", drop, (Argument("ROUND", integer_in_range(1)),)))
