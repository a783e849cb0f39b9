"""What all mixers have in common."""

import jax
import numpy as np
import pytest
from testlib.loops import Drawn
from testlib.small import compressor, make_learners, rounds

import ddjax
from ddjax.errors import InputError
from ddjax.mixing import MIXERS
from ddjax.mixing.gossip import gossip

KEY = jax.random.key(7)  # of `rounds`


@pytest.mark.parametrize(
    ("consensus", "mixer", "message"),
    [
        ("tracking", gossip(), "keeps the mean"),
        ("tracking", ddjax.adaptive(), "keeps the mean"),
        ("tracking", MIXERS["median"].build(), "keeps the mean"),
        ("neighbors", ddjax.push_sum(), "keeps no estimate"),
        ("neighbors", ddjax.choco(compressor("identity"), 1.0), "keeps no estimate"),
    ],
)
def test_mixings_that_make_no_sense_are_refused(consensus, mixer, message):
    with pytest.raises(InputError, match=message):
        ddjax.distillation(make_learners(), mixer, reference_batch_size=5, consensus=consensus)


@pytest.mark.slow
@pytest.mark.parametrize(  # the others have the form of `median`
    "name", sorted(set(MIXERS) - {"trimmed_mean", "geometric_median", "clipped_gossip"})
)
def test_every_mixer_mixes_the_drawn_rows_alone(problem, name):
    arguments = {"choco": (compressor("top_k:4"), 0.2)}.get(name, ())
    mixer, population = MIXERS[name].build(*arguments), make_learners()
    refused = {"push_sum": "neighbors", "choco": "neighbors", "average": "", "server": ""}.get(name, "tracking")
    for consensus in {"tracking", "neighbors"} - {refused}:  # takes the mixer, too
        ddjax.distillation(population, mixer, reference_batch_size=5, consensus=consensus)
    algorithm = ddjax.distillation(population, mixer, reference_batch_size=5)
    before, _ = rounds(algorithm, problem, 6)
    after, _ = rounds(algorithm, problem, 1, state=before)
    drawn = Drawn(jax.random.fold_in(KEY, 6), problem).reference
    untouched = np.setdiff1d(np.arange(20), drawn)
    for old, new in zip(jax.tree.leaves(before.mixer.rows), jax.tree.leaves(after.mixer.rows), strict=True):
        np.testing.assert_array_equal(np.asarray(old)[:, untouched], np.asarray(new)[:, untouched])
    old, new = np.asarray(before.estimate), np.asarray(after.estimate)
    np.testing.assert_array_equal(old[:, untouched], new[:, untouched])
    assert np.isfinite(new).all()
    assert not np.array_equal(old[:, drawn], new[:, drawn])
