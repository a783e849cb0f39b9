"""Make clinc150.npz from the file `data_full.json` of https://github.com/clinc/oos-eval."""

import json
import pathlib

import numpy as np

intents = json.loads(pathlib.Path("data_full.json").read_text("utf-8"))
(x, y), (x_test, y_test) = (map(np.array, zip(*intents[part], strict=True)) for part in ("train", "test"))
np.savez("clinc150.npz", x_train=x, y_train=y, x_test=x_test, y_test=y_test)
