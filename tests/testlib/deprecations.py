"""Finds the deprecations that ddjax's own code causes in a dependency, whichever line the dependency blames."""

import contextlib
import itertools
import sys
import traceback
import warnings


class _Observer(type):
    """Metaclass of a filter's category, which sees each warning and matches none."""

    def __subclasscheck__(cls, category):
        frames = [frame for frame, _ in traceback.walk_stack(sys._getframe(1))]
        packages = [frame.f_globals.get("__name__", "").partition(".")[0] for frame in frames]
        # An import is the dependency's own business; other frames of the standard library only pass a call on.
        callers = (name for name in packages if name not in sys.stdlib_module_names - {"importlib"})
        innermost = [name for name, _ in itertools.islice(itertools.groupby(callers), 2)]
        if issubclass(category, DeprecationWarning | FutureWarning) and innermost[1:] == ["ddjax"]:
            frame = frames[packages.index("ddjax")]
            cls.calls.append(f"{frame.f_globals['__name__']}:{frame.f_lineno} calls {innermost[0]}")
        return False


@contextlib.contextmanager
def record_deprecations():
    """Yield a list that gains each line of ddjax whose direct call of a package is deprecated."""
    category = _Observer("Observed", (Warning,), {"calls": []})
    with warnings.catch_warnings():
        warnings.simplefilter("default", category)
        yield category.calls
