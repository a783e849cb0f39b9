"""Surroundings of a sweep or a study in one process: its shard, and the mirror of its folder."""

import contextlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import jax

from ddjax.experiments.runner import Callback
from ddjax.settings.objects import Code
from ddjax.settings.request import GivenSettings
from ddjax.storage.mirror import Mirror, open_mirror
from ddjax.sweeps import plan
from ddjax.sweeps.inventory import Inventory
from ddjax.sweeps.plan import SweepRun, SweepSettings
from ddjax.sweeps.reporter import SILENT, Reporter
from ddjax.sweeps.shards import Shard, find_shard
from ddjax.sweeps.store import attach_sweep, upload_tables
from ddjax.sweeps.stored_plan import StoredPlan


class Context(NamedTuple):
    """What all stages of a sweep share in this process.

    Attributes:
      reporter: receiver of notes and progress.
      shard: the share of the runs that this process executes.
      mirror: mirror of the sweep's folder.
      is_temporary: whether the folder is deleted after the sweep, so that checkpoints would be useless.
      make_callbacks: function that returns the user's callbacks for a run.
      callback_code: the code of those callbacks that can write columns.
      plans: folder → its plan, for those that were read before the runs were planned.
    """

    reporter: Reporter = SILENT
    shard: Shard = Shard()
    mirror: Mirror = Mirror()
    is_temporary: bool = False
    make_callbacks: Callable[[SweepRun], Sequence[Callback]] | None = None
    callback_code: Sequence[Code] = ()
    plans: Mapping[Path, StoredPlan] = {}

    def place_shard(self, *folders: Path) -> Context:
        """Complete the shard by the division in the first of these folders that records one; see `Shard.place`."""
        if self.shard.tasks or not (self.shard.array or self.shard.total > 1):
            return self
        inventories = [Inventory(folder, self.mirror) for folder in folders]
        divisions = [inventory.read_division() for inventory in inventories]
        division = next(filter(None, divisions), None)
        has_begun = any(inventory.has_plan() for inventory in inventories)
        return self._replace(shard=self.shard.place(division, has_begun, self.reporter.warn))


@contextlib.contextmanager
def open_sweep(
    request: GivenSettings, reporter: Reporter, **attributes: Any
) -> Iterator[tuple[GivenSettings, Context]]:
    """Find this process's shard and, if `output_dir` is a URL, mirror it while the `with` block runs.

    Yields:
      The request, in which that setting is a local path, and the context with the further `attributes`.
    """
    settings = request.take(SweepSettings)
    threads = request.values["host_devices"]
    settings.check()
    plan.check_scheduler(settings, threads)
    shard = find_shard(settings.shard, threads, reporter.warn)
    if shard.total == 1 and jax.distributed.is_initialized() and jax.process_count() > 1:
        reporter.warn(f"each of the {jax.process_count()} processes executes all runs; --shard=auto divides them")
    with open_mirror(request.values["output_dir"], reporter.warn, writes=not settings.dry_run) as mirror:
        copies = []
        if mirror.url:
            request = _replace_value(request, "output_dir", mirror.local)
            copies.append(Path(mirror.local))
            if settings.select:
                copies.append(Path(f"{mirror.local}-trials"))
        for path in copies:
            attach_sweep(mirror, path)
        try:
            yield request, Context(reporter, shard, mirror, **attributes)
        finally:
            for path in [] if settings.dry_run else copies:
                upload_tables(mirror, path)


def _replace_value(request: GivenSettings, name: str, value: Any) -> GivenSettings:
    """Replace a setting, also for the case that the request is read again with other presets."""
    read: Any = request.reread
    reread = read and (lambda presets: _replace_value(read(presets), name, value))
    return request._replace(values=request.values | {name: value}, reread=reread)
