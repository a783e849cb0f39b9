"""Files of pretrained models, and checks that they have not changed since a run began."""

import hashlib
import json
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from ddjax.errors import InputError, missing_file_error
from ddjax.models.origins import Origin


class ModelFiles:
    """Files of a pretrained model in a folder, or at one commit on the hub.

    Args:
      name: name of the model in error messages.
      origin: where the files are.

    Attributes:
      revision: commit on the hub; empty for a folder.

    Raises:
      InputError: the folder is missing, or the model can neither be downloaded nor found in the cache.
    """

    def __init__(self, name: str, origin: Origin):
        self._name, self._origin, self.revision = name, origin, origin.revision
        self._folder = Path(origin.place)
        self._names = {"config.json"}
        if not self._folder.is_absolute():
            if not (config := self._download("config.json") or self._download("adapter_config.json")):
                raise InputError(f"model {name!r} cannot be loaded: neither a folder nor the hub has its config.json")
            self._folder, self.revision = config.parent, config.parent.name
        elif not self._folder.is_dir():
            if origin.prefix is not None:
                raise InputError(
                    f"model {name!r} of the run is not in {origin.place!r}; name its new place with --models=FOLDER"
                )
            raise missing_file_error(name)

    def load(self, loader: Any, **options: Any) -> Any:
        """Load the model or its preprocessor with `loader.from_pretrained`; `loader` is a `transformers` class.

        Python code that comes with the model is never executed.
        """
        try:
            return loader.from_pretrained(
                self._origin.place, revision=self.revision or None, trust_remote_code=False, **options
            )
        except ValueError as error:
            if "trust_remote_code" not in str(error):
                raise
            raise InputError(
                f"model {self._name!r} needs Python code of its own, which ddjax does not execute; if you trust it, "
                "construct the model in a file that --include names"
            ) from None

    def read_json(self, file: str, default: Any) -> Any:
        """Read a JSON file of the model; return `default` if the model has none.

        Raises:
          InputError: the file is not in the cache, and the hub cannot be reached to find out whether the file exists.
        """
        self._names.add(file)
        path = self._folder / file
        recorded = dict(self._origin.digests)
        known_absent = bool(self._origin.revision and recorded) and file not in recorded
        if self.revision and not known_absent and not path.is_file():
            self._download(file)
        return json.loads(path.read_bytes()) if path.is_file() else default

    def verify(self, files: Iterable[str]) -> tuple[tuple[str, str], ...]:
        """Check that the model's files are unchanged, and return their `(file name, hash)` pairs.

        The check covers `files`, the files read so far and the recorded ones. It is skipped if the model's `Origin`
        records a Hub commit, because the files of a commit cannot change.

        Raises:
          InputError: a file was changed, added or removed since the model's `Origin` recorded the hashes.
        """
        if self._origin.revision and self._origin.digests:  # a commit never changes
            return self._origin.digests
        paths = {file: self._folder / file for file in sorted({*files, *self._names, *dict(self._origin.digests)})}
        digests = {file: _digest_file(path) for file, path in paths.items() if path.is_file()}
        recorded = dict(self._origin.digests) or digests
        if changed := sorted({file for file, _ in digests.items() ^ recorded.items()}):
            raise InputError(
                f"model {self._name!r} in {self._origin.place!r} has another {' and '.join(changed)} than when the run "
                "began; bring the old files back, or name their place with --models=FOLDER"
            )
        return tuple(digests.items())

    def _download(self, file: str) -> Path | None:
        """Download a file from the Hub unless it is cached, and return its path; `None` if the Hub has no such file."""
        import huggingface_hub
        from huggingface_hub.errors import EntryNotFoundError, LocalEntryNotFoundError

        repository = self._origin.place
        revision = self.revision or None
        try:
            return Path(huggingface_hub.hf_hub_download(repository, file, revision=revision))
        except LocalEntryNotFoundError as error:
            # The cache remembers absent files, except those that a mirror reports by a plain 404.
            status = getattr(getattr(error.__cause__, "response", None), "status_code", None)
            if status == 404 or huggingface_hub.try_to_load_from_cache(repository, file, revision=revision):
                return None
            raise InputError(
                f"model {self._name!r}: {file} is not in the cache, and the hub does not provide it now; connect to "
                "the hub once, or name a folder with all files of the model"
            ) from None
        except EntryNotFoundError:
            return None


def _digest_file(path: Path) -> str:
    return hashlib.sha256(path.read_bytes()).hexdigest()[:16]
