"""Coordinate-wise median, a robust aggregation rule."""

from ddjax.calls import record_call
from ddjax.mixing.inboxes import mixer_from_rule
from ddjax.mixing.registry import MIXERS, MixerEntry
from ddjax.mixing.trimmed_mean import coordinate_trimmed_mean
from ddjax.types import Mixer


@record_call
def median() -> Mixer:
    """Take the coordinate-wise median (Yin et al., ICML 2018), which tolerates any minority of Byzantine devices.

    The median is over a device's own value and the values that it receives. For an even number of values, it is the
    mean of the middle two.

    Examples:
      >>> mixer = ddjax.mixing.median.median()
      >>> mixed, state, sent = mixer.mix(key, x, mixer.init(x, 1), network)
      >>> print(mixed[:, 0])  # no device receives the 3 of device 1 more than once
      [0. 0. 0. 0.]
    """
    return mixer_from_rule(coordinate_trimmed_mean, name="median", weights="links")


MIXERS.add(MixerEntry("median", median, rule=lambda: coordinate_trimmed_mean))
