"""Pool of Dask workers, which either belong to an existing scheduler or are started on this machine."""

import asyncio
import contextlib
import logging
import pickle
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from concurrent.futures import Executor, ThreadPoolExecutor
from functools import partial
from typing import Any, NamedTuple

from ddjax.errors import InputError
from ddjax.settings.settings import select_fields
from ddjax.sweeps import worker
from ddjax.sweeps.cells import RunUpdate, Stopped
from ddjax.sweeps.plan import SweepRun
from ddjax.sweeps.pool import PATIENCE, Pool
from ddjax.sweeps.reporter import SILENT
from ddjax.text import install_hint

_ANSWER = 10  # seconds within which a scheduler must answer
_LIST = 60  # seconds within which a busy scheduler must list its workers
_CLOSE = 20  # seconds within which a client or a cluster must close
_RESTART = 300  # seconds within which a worker of this machine must start, also after its death


class _Topic(NamedTuple):
    """Named Dask event channel (topic) through which workers send progress reports to the client."""

    name: str

    def __call__(self, cell_name: str, report: RunUpdate) -> None:
        """Send a run's progress report to the Dask client.

        Raise `Stopped` if the client has stopped the sweep, has cancelled the run or has disconnected.
        """
        from distributed import get_worker  # an optional extra

        dask_worker = get_worker()
        task = dask_worker.state.tasks.get(dask_worker.get_current_task())
        if task is None or task.state != "executing":  # Dask cannot end a thread
            raise Stopped
        dask_worker.log_event(self.name, pickle.dumps((cell_name, report)))
        if getattr(dask_worker, "stopped_ddjax_topic", None) == self.name:
            raise Stopped

    def stop(self, dask_worker: Any) -> None:
        """Stop the runs that report through this topic; unlike cancelling them, this lets the client wait for them."""
        dask_worker.stopped_ddjax_topic = self.name


@contextlib.contextmanager
def connect_cluster(
    address: str,
    threads: int,
    todo: Sequence[SweepRun],
    check: Callable[[Mapping[str, str]], None],
    warn: Callable[[str], None] = SILENT.warn,
) -> Iterator[Pool]:
    """Connect to the workers of a Dask cluster, and cancel their runs when the context exits.

    Args:
      address: address of the scheduler, or `local` to start a worker on this machine, which stops when the context
        exits.
      threads: number of runs that the local worker executes at the same time on a CPU.
      todo: runs to execute.
      check: called with path → digest of the files that the runs read, as each worker sees them; raises `InputError` if
        a digest is wrong.
      warn: called with a warning when a worker dies or is rejected, or when the sweep waits for a worker.

    Raises:
      InputError: Dask is not installed, no scheduler answers at the address, or the local worker does not start.
    """
    try:
        import dask  # an optional extra, like the next module
        import distributed
    except ImportError:
        raise InputError(f"--scheduler needs Dask, which is not installed; {install_hint('dask')}") from None
    local = address == "local"
    with contextlib.ExitStack() as opened:
        for logger in map(logging.getLogger, ("distributed", "distributed.client")):
            opened.callback(logger.setLevel, logger.level)
            logger.setLevel(logging.CRITICAL)  # errors are reported here, in one line each
        at: Any = address
        if local:
            # By default, a cluster gives up a worker that died if its successor does not start within 15 seconds.
            opened.enter_context(dask.config.set({"distributed.deploy.lost-worker-timeout": f"{_RESTART} s"}))
            options: dict[str, Any] = {
                "memory_limit": None,
                "dashboard_address": None,
                "silence_logs": logging.CRITICAL,
            }
            options |= {"death_timeout": _RESTART, "preload": [worker.__name__]}
            try:
                at = distributed.LocalCluster(n_workers=1, threads_per_worker=threads, **options)
            except (OSError, RuntimeError) as error:
                reason = str(error) or "it took too long"
                raise InputError(f"the worker of --scheduler=local did not start: {reason}") from None
            opened.callback(_close_connection, at)
        else:
            _probe_scheduler(address)
        client: Any = distributed.Client(at, timeout=_ANSWER, set_as_default=False)
        opened.callback(_close_connection, client)
        place = f"the scheduler at {client.scheduler.address}"
        topic = _Topic(f"ddjax-{client.id}")

        def list_processes() -> Collection[str]:
            with contextlib.suppress(OSError):
                if client.status == "running":
                    return client.nthreads(callback_timeout=_LIST)
            raise InputError(
                f"{place} is gone; finished runs are kept, and the same command continues the sweep once there is a "
                "scheduler"
            )

        def connect(name: str) -> Executor:
            # A run must stay on the worker for which it was chosen: elsewhere, two runs could share an accelerator.
            return client.get_executor(workers=[name], allow_other_workers=False, pure=False)

        with_files = select_fields(lambda field: field.names_files)
        sample = list({tuple(getattr(run.settings, name) for name in with_files): run for run in todo}.values())
        patience = _RESTART if local else PATIENCE
        stop = partial(client.run, topic.stop, on_error="ignore")
        pool = Pool(place, list_processes, connect, topic, sample, check, patience, warn, stop)
        client.subscribe_topic(topic.name, lambda event: pool.hear(*pickle.loads(event[1])))
        yield pool


def _close_connection(connection: Any) -> None:
    """Close a Dask client or cluster; if closing times out, give up, because it will end with this process anyway."""
    with contextlib.suppress(OSError):  # the scheduler may already have exited
        connection.close(timeout=_CLOSE)


def _probe_scheduler(address: str) -> None:
    """Raise `InputError` if no Dask scheduler answers at `address`.

    Without this check, a Dask client would wait forever if something accepts the connection but never replies.
    """
    from distributed import Security
    from distributed.core import rpc

    async def identity() -> dict[str, Any]:
        async with rpc(address, connection_args=Security().get_connection_args("client")) as scheduler:
            return await scheduler.identity()

    try:
        with ThreadPoolExecutor(1) as thread:  # in a notebook, this thread already runs an event loop
            kind = thread.submit(asyncio.run, asyncio.wait_for(identity(), _ANSWER)).result()["type"]
        cause = "" if kind == "Scheduler" else f"a Dask {kind.lower()} did"
    except Exception as error:  # whatever listens at the address may answer anything
        cause = " ".join(str(error).split()) or f"waited {_ANSWER} s"
    if cause:
        raise InputError(
            f"no Dask scheduler answered at --scheduler={address}, which takes HOST:PORT or local: {cause}"
        )
