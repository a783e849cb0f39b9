"""The registry entry of a consensus rule, and the checks of what a rule needs."""

import dataclasses
import inspect
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from ddjax.algorithms.registry import CONSENSUS
from ddjax.calls import read_signature
from ddjax.errors import InputError
from ddjax.mixing.checks import check_mixing
from ddjax.mixing.predictions import adapt_compression
from ddjax.networks import Network, Topology
from ddjax.networks.faults import all_symmetric
from ddjax.networks.spectrum import spectral_gap
from ddjax.registry import ConfiguredEntry, follow_reload
from ddjax.types import Mixer, Problem

STEP_SIZE = "consensus_step_size"
DATA = "data"
# On a directed graph with a smaller spectral gap, tracking amplifies the waves that travel around its cycles.
_SMALLEST_DIRECTED_GAP = 0.15


@dataclasses.dataclass(frozen=True, kw_only=True)
class ConsensusRule(ConfiguredEntry):
    """Registry entry of a consensus rule; `ddjax.consensus_rule` documents the attributes that are missing here.

    Attributes:
      check_step_size: `(ζ of the first round, mixer, network)`, which raises `InputError` if `ζ` is unstable.
      for_any_mixer: replaces `function` if `check_step_size` cannot know the limit of the mixer.
      follows_start: whether `s.seen` is always true in a population with a `uniform_start`.
      needs_checks: whether its targets may be NaN or no probabilities; the built-in rules save the time of the checks.
      check_messages: `(DryRuns, parameters, problem, is_exact, agrees)`, which raises `InputError` if the rule lets
        anything travel without a message.
    """

    function: Callable
    state: str | Callable = ""
    draw: Callable | None = None
    tracks_mean: bool = False
    handles_unknown: bool = False
    sends_probabilities: bool = False
    title: str = ""
    check_step_size: Callable[[float, Mixer, Network], None] | None = None
    for_any_mixer: Callable | None = None
    follows_start: bool = False
    needs_checks: bool = True
    check_messages: Callable[..., None] | None = None

    @property
    def reads_data(self) -> bool:
        """Whether the function `state` takes the devices' data, and not a parameter of the rule named `data`."""
        if not callable(self.state) or DATA in self.settings:
            return False
        _, *parameters = read_signature(self.state).parameters.values()
        return any(item.name == DATA and item.default is item.empty for item in parameters)

    def bind(self, parameters: Mapping[str, Any]) -> Callable[[Any, Any], Any]:
        """Return the rule as a function `(s, net)`, with those of the `parameters` that it names."""
        return partial(self.function, **_select_parameters(self.function, 2, parameters))

    def adapt_to(self, mixer: Mixer) -> ConsensusRule:
        """Return the rule in the form that suits a mixer; raise `InputError` if there is none."""
        if self.tracks_mean and "biased" in mixer.traits:
            raise InputError(
                f"{self.name} needs a mixer that keeps the mean over devices, but {mixer.name} does not; "
                "use consensus gradient or neighbors, or another mixer"
            )
        if not self.state and "running" in mixer.needs:
            raise InputError(
                f"the mixer {mixer.name} needs a running estimate, but consensus {self.name} keeps no estimate; use "
                "tracking or gradient"
            )
        has_known_limit = mixer.traits & {"linear", "damped", "copies", "central", "relayed"}
        if self.for_any_mixer and not has_known_limit:
            return dataclasses.replace(self, function=self.for_any_mixer)
        return self

    def adapt_mixer(self, mixer: Mixer, bounds: tuple[float, float]) -> Mixer:
        """Return the mixer with the compression that suits the rule; `bounds` is the range of soft decisions."""
        if self.sends_probabilities:
            return adapt_compression(mixer, keeps_mean=self.tracks_mean, bounds=bounds)
        if self.state or self.tracks_mean:  # a rule with tables may rely on the mean without saying so
            return mixer
        return adapt_compression(mixer, keeps_mean=False)

    def require_stochasticity(self, mixer: Mixer) -> str:
        """Return which sums of the mixing matrix must be 1; without tables, those of the rows are enough."""
        if self.state or "running" in mixer.needs or "central" in mixer.traits:
            return mixer.weights
        return "row"

    def check_problem(self, mixer: Mixer, problem: Problem) -> None:
        """Raise `InputError` if the graph or the reference set does not suit the rule."""
        if problem.known is not None and not self.handles_unknown:
            raise InputError(
                f"consensus {self.name} works only if every device knows all reference examples; use tracking or "
                "gradient, or set --reference_known=1"
            )
        lossless = self.name if self.tracks_mean else ""
        check_mixing(mixer, problem.network, self.require_stochasticity(mixer), lossless)

    def can_oscillate(self, topology: Topology) -> bool:
        """Return whether the rule may be unstable if it mixes over this graph."""
        if not self.tracks_mean or all_symmetric(topology.matrices):
            return False
        gap = spectral_gap(topology.matrices, drawn=topology.network.draws)
        return gap is None or gap < _SMALLEST_DIRECTED_GAP


def make_rule(function: Callable, **attributes: Any) -> ConsensusRule:
    """Make the entry of a rule, whose parameters get the settings of the same names."""
    parameters = [*read_signature(function).parameters.values()] if inspect.isfunction(function) else []
    if len(parameters) < 2 or any(item.kind in (item.VAR_KEYWORD, item.VAR_POSITIONAL) for item in parameters):
        raise InputError("a consensus rule must be a function (s, net, …) that names all its parameters")
    name = function.__name__
    settings = {item.name: item.name for item in parameters[2:]}
    uses = [f"{STEP_SIZE}_schedule"] if STEP_SIZE in settings else []
    if attributes.get("follows_start"):
        uses.append("uniform_start")
    build = partial(_get_name, name)
    rule = ConsensusRule(name, build, uses=tuple(uses), settings=settings, function=function, **attributes)
    if not (isinstance(rule.state, str) or _takes_arguments(rule.state, 1, settings | {DATA: DATA})):
        raise InputError(
            f'{name}: state takes names, as in "z c", or a function (uniform) → dict or (uniform, data) → dict'
        )
    if not (rule.draw is None or _takes_arguments(rule.draw, 4, settings)):
        raise InputError(f"{name}: draw takes a function (key, round, size, count) → indices")
    return rule


def _get_name(name: str) -> str:
    """Serve as the `build` of a rule, which has nothing to build."""
    return name


def find_rule(consensus: str | ConsensusRule) -> ConsensusRule:
    """Return the rule with this name, or the rule itself; raise `InputError` for anything else."""
    rule = CONSENSUS[consensus] if isinstance(consensus, str) else follow_reload(consensus)
    if not isinstance(rule, ConsensusRule):
        raise InputError(
            f"consensus takes a name, or a function with the decorator @ddjax.consensus_rule; got {consensus!r}"
        )
    return rule


def call_with_parameters(function: Callable, parameters: Mapping[str, Any], *arguments: Any) -> Any:
    """Call a function with `arguments`, and with those of a rule's `parameters` that it names after them."""
    return function(*arguments, **_select_parameters(function, len(arguments), parameters))


def _select_parameters(function: Callable, skipped: int, parameters: Mapping[str, Any]) -> dict[str, Any]:
    """Return those of a rule's `parameters` that a function names after its first `skipped` arguments."""
    names = [*read_signature(function).parameters][skipped:]
    return {name: parameters[name] for name in names if name in parameters}


def _takes_arguments(function: Any, count: int, parameters: Mapping[str, Any]) -> bool:
    try:
        read_signature(function).bind(*range(count), **_select_parameters(function, count, parameters))
    except TypeError, ValueError:
        return False
    return True
