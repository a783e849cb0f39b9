"""Where a dataset is prepared, and its preparation if it is missing."""

import contextlib
import difflib
import importlib.util
import json
import os
import re
import sys
import time
from collections.abc import Iterator
from fnmatch import fnmatch
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from ddjax.backend.muting import mute
from ddjax.backend.waits import waiting_for
from ddjax.data.labels import join_names
from ddjax.errors import InputError, missing_file_error
from ddjax.text import install_hint

_SPEC = re.compile(r"(.*?)(?::([\d*]+\.[\d*]+\.[\d*]+))?(?::([\w-]+))?$")
_VERSION = re.compile(r"\d+\.\d+\.\d+")
_LEASE_SECONDS = 30.0
_LOCK_SECONDS = 24 * 3600
_CONNECT_SECONDS = 10


def locate_dataset(spec: str, data_dir: str, prepares: bool = True) -> tuple[Path, str]:
    """Return the folder of `NAME[/CONFIG][:VERSION][:SPLIT]`, and the split; `NAME` may also be a path.

    Without a version, the newest prepared one is taken. With `prepares`, a missing dataset is prepared in `data_dir`.

    Raises:
      InputError: the dataset is unknown, or cannot be prepared.
    """
    name, version, split = _SPEC.findall(spec)[0]
    if os.path.isabs(name) or name.startswith(("~", ".")):
        folder = find_prepared(Path(name).expanduser(), version)
        if folder is None:
            raise missing_file_error(os.path.join(name, version, "dataset_info.json"))
        return folder, split
    if not re.fullmatch(r"\w[\w./-]*", name):
        raise InputError(f"tfds:{spec} must have the form tfds:NAME[/CONFIG][:VERSION][:SPLIT], without slices")
    root = _open_root(data_dir or os.environ.get("TFDS_DATA_DIR", "~/tensorflow_datasets"))
    folder = find_prepared(root / name, version)
    if not (folder or prepares):
        raise InputError(f"tfds:{name} is not in {root}")
    return folder or _prepare_once(root, name, version), split


def _open_root(data_dir: str) -> Any:
    if "://" not in data_dir:
        return Path(data_dir).expanduser()
    from etils import epath

    return epath.Path(data_dir)


def find_prepared(folder: Path, version: str = "") -> Path | None:
    """Return the newest matching version in the folder of a dataset, of a configuration, or of a version itself."""
    if (folder / "dataset_info.json").exists():
        return folder
    if versions := _list_versions(folder, version):
        return versions[-1]
    with contextlib.suppress(OSError, ValueError, KeyError):
        default = json.loads((folder / ".config/metadata.json").read_text("utf-8"))["default_config_name"]
        return find_prepared(folder / default, version)
    configs = sorted(child.name for child in folder.glob("*") if _list_versions(child, version))
    if len(configs) > 1:
        raise InputError(f"{folder} has the configurations {join_names(configs, 20)}; append one, as in /{configs[0]}")
    return find_prepared(folder / configs[0], version) if configs else None


def _list_versions(folder: Path, pattern: str) -> list[Path]:
    """List the versions from the oldest; TFDS gives a folder the name of its version only when it is complete."""
    children = folder.iterdir() if folder.is_dir() else ()
    versions = [child for child in children if _VERSION.fullmatch(child.name) and fnmatch(child.name, pattern or "*")]
    filled = [child for child in versions if any(child.iterdir())]
    return sorted(filled, key=lambda child: [*map(int, child.name.split("."))])


def _prepare_once(root: Path, name: str, version: str) -> Path:
    """Prepare a dataset, unless another process does so first."""
    from ddjax.backend.leases import Lease

    if "://" in str(root):
        raise InputError(f"tfds:{name} is not prepared in {root}; prepare it in a local --data_dir, and copy it there")
    with _explain_failures(name, root), _without_bucket():
        builder = _make_builder(root, name, version)
        root.mkdir(parents=True, exist_ok=True)
        lease = Lease(root / f".{builder.name}.lease", _LEASE_SECONDS)
        deadline = time.monotonic() + _LOCK_SECONDS
        with waiting_for(f"waiting for another process that prepares tfds:{name}"):
            while not lease.outwait():
                if time.monotonic() > deadline:
                    raise InputError(f"another process has held {str(lease.file)!r} for a day; end it, or wait for it")
        try:
            if not builder.is_prepared():
                _download_and_prepare(builder, root)
        finally:
            lease.release()
    return Path(builder.data_dir)


def _make_builder(root: Path, name: str, version: str) -> Any:
    import tensorflow_datasets as tfds

    plain, _, config = name.partition("/")
    try:
        builder_class = tfds.builder_cls(plain)
    except tfds.core.DatasetNotFoundError:
        similar = difflib.get_close_matches(plain, tfds.list_builders(with_community_datasets=False), 1, 0.8)
        raise InputError(
            f"tfds:{name} is not in {root}, and TensorFlow Datasets does not know it either; "
            + (f"did you mean {similar[0]!r}?" if similar else "check its name and --data_dir")
        ) from None
    return builder_class(data_dir=str(root), config=config or None, version=version or None)


def _download_and_prepare(builder: Any, root: Path) -> None:
    from ddjax.backend.bars import Bar

    sizes = {url: int(info.size) for url, info in (builder.url_infos or {}).items()}
    downloaded = {file.stat().st_size for pattern in ("*", "*/*") for file in (root / "downloads").glob(pattern)}
    if sizes and downloaded.isdisjoint(sizes.values()):
        _check_network([*sizes])
    size = f"up to {Bar.format_sizeof(sum(sizes.values()), 'B')}" if sizes else "of unknown size"
    Bar.write(f"preparing tfds:{builder.info.full_name} in {root}; its download is {size}", sys.stderr)
    if importlib.util.find_spec("tensorflow"):
        _keep_tensorflow_off_gpus()
        file_format = "tfrecord"  # the only format that `tfds.load` reads
    else:
        if not importlib.util.find_spec("array_record"):  # as on Windows; TFDS's writer of Parquet loses examples
            raise ModuleNotFoundError(name="tensorflow")
        file_format = "array_record"
    builder.download_and_prepare(file_format=file_format)


def _check_network(urls: list[str]) -> None:
    """Raise `ConnectionError` unless one of the first servers answers; TFDS would try for minutes, or for ever."""
    import requests  # type: ignore[import-untyped, unused-ignore]

    by_host = {urlsplit(url).netloc: url for url in urls if url.startswith("http")}
    for url in [*by_host.values()][:3]:
        with contextlib.suppress(requests.ConnectionError, requests.ConnectTimeout):
            with contextlib.suppress(requests.ReadTimeout):
                requests.head(url, timeout=_CONNECT_SECONDS)
            return
    if by_host:
        raise ConnectionError(f"{join_names([*by_host], 3)} cannot be reached; run this once with a network")


def _keep_tensorflow_off_gpus() -> None:
    """TensorFlow would reserve the memory that JAX needs; a program that has imported it keeps its own choice."""
    if "tensorflow" not in sys.modules:
        importlib.import_module("tensorflow").config.set_visible_devices([], "GPU")


@contextlib.contextmanager
def _without_bucket() -> Iterator[None]:
    """Keep TFDS from asking its public bucket for metadata, which takes minutes to fail without a network."""
    from unittest import mock

    from tensorflow_datasets.core.utils import gcs_utils

    with mock.patch.object(gcs_utils, "_is_gcs_disabled", True, create=True):
        yield


@contextlib.contextmanager
def _explain_failures(name: str, root: Path) -> Iterator[None]:
    try:
        with mute("stdout", "logging"):
            yield
    except InputError:
        raise
    except Exception as error:  # builders raise many types of exceptions
        reason = " ".join(str(error).split())[:500] or type(error).__name__
        if package := _find_missing_package(error):
            remedy = install_hint("tfds-prepare") if package in ("tensorflow", "apache_beam") else "install it"
            reason = f"it needs the package {package}; {remedy}"
        elif isinstance(error, OSError) and not os.access(root, os.W_OK):
            reason = "the folder is not writable; set another --data_dir"
        prepared = sorted((root / name.partition("/")[0]).glob("**/dataset_info.json"))
        if specs := [f"tfds:{file.parents[1].relative_to(root).as_posix()}:{file.parent.name}" for file in prepared]:
            reason += f"; the folder has {join_names(specs)}"
        raise InputError(f"tfds:{name} is not in {root}, and cannot be prepared: {reason}") from None


def _find_missing_package(error: BaseException | None) -> str:
    """Return the package whose absence has caused an error; TFDS wraps such errors in others."""
    while error:
        if isinstance(error, ModuleNotFoundError) and error.name:
            return error.name.partition(".")[0]
        error = error.__cause__ or error.__context__
    return ""
