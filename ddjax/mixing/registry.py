"""Registry of the mixers."""

import dataclasses
from collections.abc import Callable, Mapping
from typing import Any

from ddjax.registry import ConfiguredEntry, Registry

# Settings of algorithms and mixers that send over the links of a graph. `ON_GRAPH` is for those that also weight the
# messages.
OVER_LINKS = ("topology", "mixing_product")
ON_GRAPH = (*OVER_LINKS, "mixing_weights")
# Settings of faults and partial participation, which apply wherever messages are sent.
FAULTS = ("message_loss", "churn", "participation", "training_rates")


def with_link_rates(names: tuple[str, ...]) -> tuple[str, ...]:
    """Append `link_rates` to `names` if it contains `topology`.

    `names` lists the settings that an algorithm or mixer uses.
    """
    return (*names, "link_rates") if "topology" in names else names


@dataclasses.dataclass(frozen=True)
class MixerEntry(ConfiguredEntry):
    """Mixer in the registry.

    `build` is `(*arguments, **settings) → Mixer`.

    Attributes:
      contents: mapping from each message type to a description for the user, in which the placeholder `{value}` stands
        for the quantity that is mixed, such as the parameters.
      usual: default values of settings, as `usual[quantity][setting]`. `quantity` is what the devices mix: `parameters`
        or `soft_decisions`.
      rule: `(*arguments) → rule`, which builds an aggregation rule (see `inboxes.mixer_from_rule`) that a server can
        use in place of the mean. `None` unless the mixer has such a rule and treats all senders equally.
      fewest: `(*arguments) → int`, the number of participating devices that a server needs to apply this rule.
      takes_links: whether `build` has the argument `links`, for a state with an entry per link; see `adaptive`.
    """

    uses: tuple[str, ...] = ON_GRAPH
    contents: Mapping[str, str] = dataclasses.field(default_factory=lambda: {"value": "{value}"})
    usual: Mapping[str, Mapping[str, Any]] = dataclasses.field(default_factory=dict)
    rule: Callable[..., Callable] | None = None
    fewest: Callable[..., int] = lambda *arguments: 1
    takes_links: bool = False

    @property
    def names(self) -> tuple[str, ...]:
        """Names of all settings that this mixer uses.

        They always include the settings for network faults, `FAULTS`, because every mixer sends messages.
        """
        return (*with_link_rates(super().names), *FAULTS)


MIXERS: Registry[MixerEntry] = Registry("mixing")
