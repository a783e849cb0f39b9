"""The figure of a confusion matrix."""

import io
import itertools

import numpy as np
import pandas as pd
import pytest
from PIL import Image

from ddjax.reports.figures.confusion_figure import render_confusion_matrix


@pytest.mark.parametrize("names", [[*"0123456789"], ["cat", "a class with a very long name"]])
def test_no_label_touches_the_border(names, tmp_path):
    rows = [(*pair, 1 / len(names)) for pair in itertools.product(names, names)]
    pd.DataFrame(rows, columns=["class", "decision", "share"]).to_csv(tmp_path / "confusion.csv", index=False)
    pixels = np.asarray(Image.open(io.BytesIO(render_confusion_matrix(tmp_path / "confusion.csv", "png"))).convert("L"))
    assert pixels[[0, -1]].min() == pixels[:, [0, -1]].min() == 255
