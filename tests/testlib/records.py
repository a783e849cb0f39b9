"""Records of settings, for the tests of functions that take one."""

from ddjax.experiments import Settings
from ddjax.experiments.construction.rules import Sources, Stage, apply_rules, decide
from ddjax.settings.record import Record, mark_given


def list_sources(request):
    values, from_file, inherited = request.convert()
    return Sources(mark_given(values, from_file), inherited)


def decide_record(**keywords):
    """The record that a run with these keywords has before it is built."""
    return decide(list_sources(Settings(**keywords)))


def plain_record(**keywords):
    """The record of these keywords without the rules that read the data."""
    sources = list_sources(Settings(**keywords))
    return apply_rules(Record(), sources, Stage.REQUEST, Stage.ENTRIES)
