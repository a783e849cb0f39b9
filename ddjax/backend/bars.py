"""The class of all progress bars outside notebooks."""

import threading

import tqdm


class Bar(tqdm.tqdm):
    """A bar of tqdm with a lock of threads.

    The default lock is a semaphore between processes, for which Python starts a helper process. That process warns of
    a leak whenever a job is killed.
    """


Bar.set_lock(threading.RLock())
