"""Figure of a confusion matrix."""

import io
from pathlib import Path

import numpy as np
import pandas as pd

from ddjax.errors import InputError
from ddjax.reports.figures.figure_style import Figure, default_style, shorten_label

_MAX_ANNOTATED_CLASSES = 12  # largest number of classes for which numbers fit into the squares
_MAX_LABELLED_CLASSES = 40  # largest number of classes whose names fit beside the squares


def render_confusion_matrix(path: Path, extension: str) -> bytes:
    """Draw the file `confusion.csv` of a run, and return the figure as the bytes of a file with this extension.

    Raises:
      InputError: the file is missing or damaged.
    """
    try:
        dtypes = {"class": str, "decision": str, "share": float}
        table = pd.read_csv(path, dtype=dtypes, keep_default_na=False, na_values={"share": ["nan"]})
        names = table["class"].unique()
        shares = table["share"].to_numpy().reshape(len(names), len(names))
    except FileNotFoundError:
        raise InputError(f"{str(path)!r} is missing; a run writes it with --metrics=confusion") from None
    except OSError, ValueError, KeyError:
        raise InputError(f"{str(path)!r} is damaged: it has no rows of class, decision and share") from None
    side = min(4 + 0.5 * len(names), 10)
    labels = [shorten_label(name) for name in names]
    with default_style():
        fig = Figure(figsize=(side + 1, side), layout="compressed")
        axis = fig.subplots()
        image = axis.imshow(shares, cmap="Blues", vmin=0, vmax=1)
        fig.colorbar(image, label="fraction of the true class (mean over devices)")
        axis.set(xlabel="predicted class", ylabel="true class")
        if len(names) <= _MAX_LABELLED_CLASSES:
            ticks = range(len(names))
            axis.set_xticks(ticks, labels, rotation="vertical" if max(map(len, labels)) > 3 else "horizontal")
            axis.set_yticks(ticks, labels)
        if len(names) <= _MAX_ANNOTATED_CLASSES:
            for (row, column), share in np.ndenumerate(shares):
                text_color = "white" if share > 0.5 else "black"
                axis.text(
                    column, row, "–" if np.isnan(share) else f"{share:.2f}", ha="center", va="center", color=text_color
                )
        content = io.BytesIO()
        fig.savefig(content, format=extension, dpi=120, bbox_inches="tight")
    return content.getvalue()
