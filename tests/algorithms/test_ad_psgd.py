"""AD-PSGD with BatchNorm."""

import pytest
from flax import nnx
from testlib.tiny_runs import base_settings

from ddjax.experiments import build


class Normalized(nnx.Module):
    def __init__(self, rngs):
        self.norm, self.out = nnx.BatchNorm(16, momentum=0.5, rngs=rngs), nnx.Linear(16, 3, rngs=rngs)

    def __call__(self, x):
        return self.out(self.norm(x.reshape(len(x), -1) / 100))


@pytest.mark.second_tier("training")
def test_ad_psgd_keeps_variances_positive():
    """The variance falls from 1 to nearly 0 in a job, so adding this change to an average would make it negative."""
    experiment = build(**base_settings("ad_psgd", models=Normalized, local_steps=20, eval_every=1))
    lowest = [float(snapshot.state.devices[0].params["norm"]["var"].min()) for snapshot, _ in experiment.iterate()]
    assert min(lowest) > 0
    assert lowest[-1] < 0.1
