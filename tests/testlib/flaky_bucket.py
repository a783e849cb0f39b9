"""A bucket in memory, `flaky://`, whose requests a test can watch and fail."""

import re
import tempfile
import threading
from pathlib import Path

import fsspec
from fsspec.implementations.memory import MemoryFileSystem

from ddjax.backend import remote, retries


class FlakyFileSystem(MemoryFileSystem):
    """Each request is passed to `intercept(kind, path, perform)`, one at a time; `perform()` gives its answer."""

    protocol = "flaky"
    lock = threading.RLock()
    depth = 0

    @staticmethod
    def intercept(kind, path, perform):
        return perform()

    @classmethod
    def _strip_protocol(cls, path):
        return super()._strip_protocol(path.replace("flaky://", "memory://"))

    def _request(self, kind, path, method, *arguments, **options):
        def perform():
            self.depth += 1
            try:
                return method(*arguments, **options)
            finally:
                self.depth -= 1

        with self.lock:
            return perform() if self.depth else type(self).intercept(kind, self._strip_protocol(path), perform)

    def mv(self, source, target):
        return self._request("write", target, super().mv, source, target)

    def put_file(self, source, target):
        return self._request("stage", target, super().put_file, source, target)

    def get_file(self, source, target):
        return self._request("read", source, super().get_file, source, target)

    def rm_file(self, path):
        return self._request("delete", path, super().rm_file, path)

    def info(self, path, **options):
        return self._request("read", path, super().info, path, **options)

    def ls(self, path, **options):
        return self._request("list", path, super().ls, path, **options)

    def find(self, path, **options):
        return self._request("list", path, super().find, path, **options)


class Bucket:
    """An empty `flaky://`, with short pauses between attempts, and with its own folders for local copies."""

    def __init__(self, patch, folder):
        fsspec.register_implementation("flaky", FlakyFileSystem, clobber=True)
        self._patch = patch
        self.temporary = Path(folder, "temporary")
        self.temporary.mkdir()
        patch.setattr(FlakyFileSystem, "store", {})
        patch.setattr(FlakyFileSystem, "pseudo_dirs", [""])
        patch.setattr(tempfile, "tempdir", str(self.temporary))
        patch.setattr(remote, "cache_folder", lambda: Path(folder, "cache"))
        patch.setattr(retries, "_PAUSES", (0.001,))
        patch.setattr(retries, "_POLL", 0.01)

    def intercept(self, function):
        self._patch.setattr(FlakyFileSystem, "intercept", staticmethod(function))

    def watch(self, before=lambda kind, path: None):
        """Call `before` ahead of each request; it may raise the bucket's error."""

        def intercept(kind, path, perform):
            before(kind, path)
            return perform()

        self.intercept(intercept)

    def give_up(self, now=True):
        """Let ddjax give up at the first failure, as if the outage had lasted very long."""
        for name in ("OUTAGE", "FIRST_CONTACT"):
            self._patch.setattr(retries, name, 0.0 if now else 600.0)

    def read(self, pattern=""):
        """Path → content, for the files whose paths contain the pattern."""
        with FlakyFileSystem.lock:
            return {path: file.getvalue() for path, file in FlakyFileSystem.store.items() if re.search(pattern, path)}

    def write(self, files):
        with FlakyFileSystem.lock:
            for path, content in files.items():
                fsspec.filesystem("flaky").pipe_file(path, content)

    def restore(self, files):
        """Put back what `read` returned earlier, as if the process had been killed then."""
        self.watch()
        FlakyFileSystem.store.clear()
        FlakyFileSystem.pseudo_dirs[:] = [""]
        self.write(files)

    def list_local_files(self):
        return sorted(path for path in self.temporary.rglob("*") if path.is_file())
