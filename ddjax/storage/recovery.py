"""The recovery from damaged checkpoints, for a single run and for a batch of a sweep."""

from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

from ddjax.backend.checksums import CHECKSUMS
from ddjax.simulation.checkpoint import UnreadableError, list_steps
from ddjax.storage.mirror import Mirror


class Recovery(NamedTuple):
    """Access to the subfolder `checkpoints` of a folder, which moves damaged checkpoints aside.

    Attributes:
      mirror: mirror of the folder.
      path: the folder, or its local copy.
      set_aside: `(step, damage)`, which moves a checkpoint aside and tells the user.
      has_own_copy: whether this process verifies the files.
      agree: `(bool) → bool`, whether any process of the run has passed true.
    """

    mirror: Mirror
    path: Path
    set_aside: Callable[[int, str], None]
    has_own_copy: bool = True
    agree: Callable[[bool], Any] = bool

    def verify(self) -> None:
        """Move aside all checkpoints with wrong checksums; Orbax reads some files of the older ones, too."""
        for step in reversed(list_steps(self.path / "checkpoints")):
            damage = self.mirror.verify_unit(self.path, f"checkpoints/{step}") if self.has_own_copy else ""
            if self.agree(bool(damage)):
                self.set_aside(step, damage or "as another process has found")

    def read_newest[T](self, read: Callable[[int], T], spared: float = 0) -> T | None:
        """Return `read(step)` for the newest checkpoint that can be read; `None` if there is none.

        A checkpoint without checksums counts as damaged if it cannot be read, unless only `spared` checkpoints remain.

        Raises:
          UnreadableError: a checkpoint that stays cannot be read.
        """
        while steps := list_steps(self.path / "checkpoints"):
            try:
                return read(steps[-1])
            except UnreadableError:
                is_intact = (self.path / "checkpoints" / str(steps[-1]) / CHECKSUMS).exists()
                if is_intact or len(steps) <= spared:
                    raise
            self.mirror.require(self.path, self.mirror.list_names(self.path))
            self.set_aside(steps[-1], "it cannot be read")
        return None
