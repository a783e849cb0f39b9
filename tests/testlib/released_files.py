"""What released versions stored: `tests/released/COMMIT.tar.xz`, unpacked once per process."""

import atexit
import functools
import json
import shutil
import tarfile
import tempfile
from pathlib import Path

ARCHIVES = Path(__file__).parents[1] / "released"


@functools.cache
def unpacked(commit):
    """The folder with the files of a released commit; a test only reads them there."""
    folder = Path(tempfile.mkdtemp(prefix=f"ddjax-{commit}-"))
    atexit.register(shutil.rmtree, folder, ignore_errors=True)
    with tarfile.open(ARCHIVES / f"{commit}.tar.xz") as archive:
        archive.extractall(folder, filter="data")
    return folder


def copied(commit, name, folder):
    """Copy a run or a sweep, such as `train/dsgd`, and the data that it names into a folder; return its path there."""
    for file in unpacked(commit).glob("*.*"):
        shutil.copy(file, folder)
    for data in unpacked(commit).glob("*/"):
        if data.name in ("photos", "clients", "tfds"):
            shutil.copytree(data, folder / data.name, dirs_exist_ok=True)
    return Path(shutil.copytree(unpacked(commit) / name, folder / name))


def remove_checksums(folder):
    """Leave the runs and sweeps below a folder as earlier releases wrote them, so that a test may edit their files."""
    for path in (*folder.rglob("checksums.json"), *folder.rglob("checkpoints/*/metrics.csv")):
        path.unlink()
    for path in folder.rglob("sweep.json"):
        plan = json.loads(path.read_text("utf-8"))
        plan.pop("checksum", None)
        path.write_text(json.dumps(plan, indent=1), "utf-8")
