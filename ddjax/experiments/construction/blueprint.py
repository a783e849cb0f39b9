"""What an algorithm was built from, which decides whether another run can reuse its compiled programs."""

from typing import Any

import jax

from ddjax.experiments.construction import factory
from ddjax.experiments.construction.inputs import DeviceGroup
from ddjax.learning import Population
from ddjax.registry import bound_objects
from ddjax.settings.record import Record
from ddjax.types import Algorithm, Problem


class Blueprint:
    """Function from hyperparameters to an algorithm, which records every setting that it reads.

    A setting that was never read cannot be part of a compiled program. Another run can therefore reuse the programs if
    it agrees in the recorded settings, whatever their roles are.

    Args:
      settings: settings of the run.
      shapes: shapes of the problem, so that the blueprint does not keep the data in memory.
      outputs: number of outputs of each model.
      groups: groups of devices.
      black: value of a black pixel, with which data augmentation pads images.
      context: anything else on which the compiled programs depend; it is compared with `==`.
    """

    def __init__(
        self,
        settings: Record,
        shapes: Problem,
        outputs: int,
        groups: list[DeviceGroup],
        black: float,
        context: Any,
    ):
        self._settings = settings
        self._recorder: Any = _Recorder(settings)
        self._arguments = shapes, outputs, groups
        self._black = black
        self._context = context
        self._given = (settings.entry, outputs, groups, black, context)

    def __call__(self, values: factory.Hyperparameters) -> Algorithm:
        """Build the algorithm with these hyperparameters, which may be traced."""
        return factory.build_algorithm(self._recorder, *self._arguments, values, self._black)

    def build_population(self, values: factory.Hyperparameters) -> Population:
        """Build the devices with these hyperparameters, without attacks."""
        return factory.build_population(self._recorder, *self._arguments, values, black=self._black)

    def pad_epochs(self, width: int) -> Blueprint:
        """Return a blueprint whose epochs are compiled for devices with up to `width` examples."""
        shapes, outputs, groups = self._arguments
        indices: Any = jax.ShapeDtypeStruct((len(shapes.private_indices), width), shapes.private_indices.dtype)
        groups = [group._replace(customization=group.customization._replace(epoch_width=width)) for group in groups]
        padded = shapes._replace(private_indices=indices)
        return Blueprint(self._settings, padded, outputs, groups, self._black, self._context)

    def serves(self, blueprint: Blueprint) -> bool:
        """Return whether `blueprint` would build the algorithm that this blueprint has built, given the same shapes."""
        settings = self._settings
        other_settings = blueprint._settings
        return (
            self._given == blueprint._given
            and all((name in settings.used) == (name in other_settings.used) for name in [*self._recorder._tested])
            and all(_identify(settings, name) == _identify(other_settings, name) for name in [*self._recorder._read])
        )


class _Recorder:
    """Stand-in for a `Record` and for its set `used`, which notes the names that are asked for."""

    def __init__(self, settings: Record):
        self.entry = settings.entry
        self.used = self
        self._settings = settings
        self._read = set[str]()
        self._tested = set[str]()

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        self._read.add(name)
        return getattr(self._settings, name)

    def __contains__(self, name: str) -> bool:
        self._tested.add(name)
        return name in self._settings.used


def _identify(settings: Record, name: str) -> tuple:
    """Return the value of a setting, and what tells apart users' components of the same name."""
    value = getattr(settings, name, None)  # a run lacks the parameters of the components that it does not use
    return value, [
        (named.digest, named.identity if named.identity and not named.identity.opaque else named.entry)
        for named in bound_objects(value)
    ]
