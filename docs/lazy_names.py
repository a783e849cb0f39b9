"""An extension of Griffe, with which the website finds the names that `ddjax` imports on first use."""

from typing import Any

import griffe


class LazyNames(griffe.Extension):
    """Let `import *` pass on the names that a module imports only for type checkers, as type checkers do."""

    def on_alias_instance(self, *, alias: griffe.Alias, **_: Any) -> None:
        """Mark an imported name as available at run time."""
        alias.runtime = True
