"""Finds the deprecations that ddjax's own code causes in a dependency, whichever line the dependency blames."""

import contextlib
import itertools
import sys
import traceback
import warnings


class _Observer:
    """Takes the place of a filter's pattern for messages, and matches none."""

    def __init__(self):
        self.messages = []

    def match(self, message):
        frames = (frame for frame, _ in traceback.walk_stack(sys._getframe(1)))
        packages = (frame.f_globals.get("__name__", "").partition(".")[0] for frame in frames)
        # An import is the dependency's own business; other frames of the standard library only pass a call on.
        packages = (name for name in packages if name not in sys.stdlib_module_names - {"importlib"})
        innermost = [name for name, _ in itertools.islice(itertools.groupby(packages), 2)]
        if innermost[1:] == ["ddjax"]:
            self.messages.append(message)
        return False


@contextlib.contextmanager
def record_deprecations():
    """Yield a list that gains each deprecation of a package that ddjax has called directly."""
    observer = _Observer()
    with warnings.catch_warnings():
        for category in DeprecationWarning, FutureWarning:
            warnings.filters.insert(0, ("default", observer, category, None, 0))
        yield observer.messages
