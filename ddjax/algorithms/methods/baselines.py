"""Baselines of the optimization literature, under the path at which the manual shows them."""

import functools
from typing import TYPE_CHECKING

from ddjax import manifest

__all__ = ["beer", "diana", "ef21", "extra", "l_svrg", "lead", "marina", "powersgd", "scaffnew"]

if TYPE_CHECKING:
    from ddjax.manifest import beer, diana, ef21, extra, l_svrg, lead, marina, powersgd, scaffnew
else:
    __getattr__ = functools.partial(manifest.import_name, __name__, __all__)
