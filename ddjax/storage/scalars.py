"""Records of a run for TensorBoard."""

import importlib.util
import time
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

import numpy as np

from ddjax.errors import InputError
from ddjax.storage.files import truncate_file
from ddjax.text import install_hint


def check_tensorboard(folder: str) -> None:
    """Raise `InputError` if TensorBoard is not installed, or cannot open `folder` because its name is not UTF-8."""
    if not importlib.util.find_spec("tensorboard"):
        raise InputError(f"--tensorboard needs TensorBoard, which is not installed; {install_hint('tensorboard')}")
    if folder != _utf8(folder):
        raise InputError(f"TensorBoard cannot open folder {folder!r}: its name is not UTF-8; give it another name")


class Scalars:
    """Writer of a run's TensorBoard event file, which holds its metrics, settings, device scores and figures.

    Args:
      folder: folder of the event file, made when the first row is added; `None` to write no file.
      settings: settings of the run, by name.

    Raises:
      InputError: TensorBoard is not installed, or cannot open the folder.
    """

    def __init__(self, folder: Path | None, settings: Mapping[str, Any] | None = None):
        self._folder = folder
        self._settings = settings or {}
        self._writer: Any = None
        self._round = 0
        if folder:
            check_tensorboard(str(folder))

    def add(self, row: Mapping[str, Any], score: np.ndarray | None = None) -> None:
        """Write the results of one evaluation to the TensorBoard event file.

        Args:
          row: row of `metrics.csv`; each column becomes a scalar.
          score: `[N]` scores of the devices, which become a histogram.
        """
        if not self._folder:
            return
        from tensorboard.plugins.histogram.summary_v2 import histogram_pb  # an optional extra
        from tensorboard.plugins.scalar.summary_v2 import scalar_pb

        self._round = int(row["round"])
        if not self._writer:
            self._start()
        for name, value in row.items():
            if name != "round" and value != "":
                self._put(scalar_pb(name, value))
        if score is not None:
            metric = next(name for name in row if name.endswith("_mean")).removesuffix("_mean")
            self._put(histogram_pb(f"{metric}_of_devices", score))
        self._writer.flush()

    def close(self, figures: Iterable[Path] = ()) -> None:
        """Add the PNG files `figures` to the event file, and close it."""
        if not self._writer:
            return
        from PIL import Image
        from tensorboard.plugins.image.metadata import create_summary_metadata
        from tensorboard.util.tensor_util import make_tensor_proto

        for path in sorted(figures):
            with Image.open(path) as image:
                sizes = [str(size).encode() for size in image.size]
            about = create_summary_metadata(display_name=None, description="")
            self._put(_tensor_summary(path.stem, make_tensor_proto([*sizes, path.read_bytes()]), about))
        self._writer.close()

    def _start(self) -> None:
        """Open the file, and write the settings as text and as hyperparameters.

        In a resumed run, the events from the current round onwards are first removed from the existing event files,
        because the run will log these rounds again.
        """
        from tensorboard.plugins.hparams.summary_v2 import hparams_pb
        from tensorboard.plugins.text.summary_v2 import text_pb
        from tensorboard.summary.writer.event_file_writer import EventFileWriter

        for path in self._folder.glob("events.out.tfevents.*") if self._folder else ():
            truncate_file(path, _offset_of_round(path, self._round))
        self._writer = EventFileWriter(str(self._folder))
        if self._settings:
            lines = [f"| {name} | {_escape_markdown(value)} |" for name, value in self._settings.items()]
            self._put(text_pb("settings", "\n".join(["| setting | value |", "|---|---|", *lines])))
            self._put(
                hparams_pb({name: _to_hparam(value) for name, value in self._settings.items()}, str(self._folder))
            )

    def _put(self, summary: Any) -> None:
        from tensorboard.compat.proto.event_pb2 import Event

        self._writer.add_event(Event(wall_time=time.time(), step=self._round, summary=summary))


def _offset_of_round(path: Path, round: int) -> int:
    """Return the number of bytes of an event file that come before the first record of this round or a later round.

    TensorFlow's `TFRecord` format puts 12 bytes before each event, of which 8 are its length, and 4 bytes after it.
    """
    from tensorboard.compat.proto.event_pb2 import Event

    end = 0
    with path.open("rb") as file:
        while len(head := file.read(12)) == 12:
            length = int.from_bytes(head[:8], "little")
            if file.tell() + length + 4 > path.stat().st_size:  # cut short
                break
            event = Event.FromString(file.read(length + 4)[:-4])
            if event.HasField("summary") and event.step >= round:
                break
            end = file.tell()
    return end


def _tensor_summary(tag: str, tensor: Any, metadata: Any) -> Any:
    from tensorboard.compat.proto.summary_pb2 import Summary

    return Summary(value=[Summary.Value(tag=tag, tensor=tensor, metadata=metadata)])


def _to_hparam(value: Any) -> bool | int | float | str:
    if isinstance(value, (bool, int, float)):
        return value
    return _utf8(value if isinstance(value, str) else ",".join(map(str, value or ())))


def _utf8(text: str) -> str:
    """Escape the non-UTF-8 bytes of a file name, which Python stores as surrogates."""
    return text.encode(errors="backslashreplace").decode()


def _escape_markdown(value: Any) -> str:
    return str(_to_hparam(value)).replace("|", "\\|")
