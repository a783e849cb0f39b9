"""A correction concerns the stored runs that used what it corrected, and no others."""

import pytest

from ddjax.settings.record import Record
from ddjax.storage.migration.corrections import find_corrections
from ddjax.storage.migration.runs import upgrade_config

OWN_MODEL = {"flags": {"algorithm": "fedavg", "models": "Net"}, "objects": "Net:0", "revision": 7}
OWN_DATA = {"flags": {"dataset": "clients"}, "revision": 8, "defaults_of": "0.8"}
PRIVATE = {"flags": {"algorithm": "fedavg", "epsilon": 2.0}, "revision": 15}
OWN_PRIVATE = {"flags": {"algorithm": "mine", "epsilon": 2.0}, "objects": "mine:0", "revision": 15}
VIEWS = {"flags": {"feature_views": 2}, "data": {"reference": {"bytes_to_distribute": 9}}, "revision": 12}


@pytest.mark.parametrize(
    ("record", "job", "words"),
    [
        (OWN_MODEL | {"accelerators": ["cpu"] * 2}, "run", "too low a score"),
        (OWN_MODEL | {"accelerators": ["cpu"]}, "run", ""),
        (OWN_MODEL | {"accelerators": ["cpu"] * 2, "revision": 8}, "run", ""),
        (OWN_MODEL | {"accelerators": ["cpu"] * 2, "flags": {"algorithm": "dsgd", "models": "Net"}}, "run", ""),
        (OWN_DATA, "sweep", "np.random.seed"),
        (OWN_DATA, "run", ""),
        (OWN_DATA | {"revision": 9}, "sweep", ""),
        (OWN_DATA | {"objects": "clients:3f2a"}, "sweep", ""),
        (OWN_DATA | {"data": {"files": {"clients": "3f2a"}}}, "sweep", ""),
        (VIEWS | {"defaults_of": "0.11"}, "sweep", "paid for all columns"),  # 0.12 added it to a sweep of 0.11
        (VIEWS | {"defaults_of": "0.12"}, "sweep", ""),
        ({"flags": {"algorithm": "dfedavgm", "weight_decay": 0.1}, "revision": 1}, "run", "left out --weight_decay"),
        ({"flags": {"algorithm": "dsgd", "weight_decay": 0.1}, "revision": 1}, "run", ""),
        ({"flags": {"algorithm": "dsgd", "weight_decay": 0.1}, "revision": 1}, "study", "objective"),
        ({"flags": {"algorithm": "fedavg", "client_epsilon": 2.0}}, "sweep", "shared their noise"),
        (PRIVATE | {"prng": {"jax_default_prng_impl": "unsafe_rbg"}}, "run", "unsafe_rbg"),
        (PRIVATE | {"prng": {"jax_default_prng_impl": "threefry2x32"}}, "run", ""),
        (OWN_PRIVATE, "run", "must not be published"),
        (OWN_PRIVATE | {"revision": 16}, "run", ""),
    ],
)
def test_a_correction_follows_from_what_a_run_used(record, job, words):
    config = upgrade_config(record | {"flags": Record().values() | record["flags"]})
    assert [words in correction.text for correction in find_corrections(config, job)] == ([True] if words else [])
