"""`train`, `sweep`, `build` and `make_run_function` complete the same keywords to the same settings."""

import pytest
from testlib.samples import sample

import ddjax
from ddjax.algorithms import ALGORITHMS
from ddjax.api import run_function
from ddjax.api.translation import read_keywords
from ddjax.experiments import Settings, build
from ddjax.experiments.construction import experiment
from ddjax.experiments.construction.recommended import list_recommended
from ddjax.settings.resolution import resolve_settings
from ddjax.settings.settings import select_fields
from ddjax.sweeps.course import plan_from_command_line
from ddjax.sweeps.plan import SweepSettings
from ddjax.training import single_run as training


class Completed(BaseException):
    """Ends a route where it would build its experiment."""


def stop(settings, *arguments, **options):
    raise Completed(settings)


def list_keywords(algorithm):
    """Yield keywords that give each setting on which the completion depends its default value."""
    settings = Settings(algorithm=algorithm, recommended=True)
    recommended = list_recommended(settings, ())
    displacing = [
        name for name, names in select_fields(lambda field: field.displaces).items() if {*names} & {*recommended}
    ]
    used = resolve_settings(Settings(algorithm=algorithm)).used
    yield from ({}, {"recommended": True})
    for name in sorted({*recommended, *displacing, "distillation_weight", "polyak_limit"} & {*used}):
        for is_recommended in (False, True):
            yield {name: getattr(settings, name), "recommended": is_recommended}


@pytest.mark.parametrize("algorithm", sample([*ALGORITHMS.own], quick=3, slow=6))
def test_all_routes_agree_also_where_a_given_value_is_the_default(algorithm, monkeypatch):
    for module in (training, run_function, experiment):
        monkeypatch.setattr(module, "build_experiment", stop)
    routes = build, ddjax.make_run_function, lambda **keywords: ddjax.train(**keywords, verbose=False)
    for keywords in list_keywords(algorithm):
        keywords = {"algorithm": algorithm, **keywords}
        request = read_keywords(keywords, sweeping=True)
        (run,) = plan_from_command_line(request, request.take(SweepSettings), print)
        expected = run.settings.values()
        del expected["include"]
        for route in routes:
            with pytest.raises(Completed) as stopped:
                route(**keywords)
            values = {name: getattr(stopped.value.args[0], name) for name in expected}
            assert {name: values[name] for name in expected if values[name] != expected[name]} == {}, (keywords, route)


def test_one_given_step_replaces_the_recommended_epochs():
    small = {"algorithm": "fedavg", "models": "linear", "devices": 4, "recommended": True}
    assert build(**small).settings.local_epochs == 5
    assert build(**small, local_steps=1).settings.local_epochs == 0
    assert build(Settings(**small, local_steps=1)).settings.local_epochs == 0
