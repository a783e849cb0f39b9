"""Make clinc150_two_encoders.npz, whose columns are the standardized features of two text encoders, side by side.

First run:

    ddjax features sentence-transformers/all-MiniLM-L6-v2 clinc150.npz --output=clinc150_features.npz
    ddjax features intfloat/e5-small-v2 clinc150.npz --output=clinc150_e5.npz
"""

import numpy as np

files = [np.load(name) for name in ("clinc150_features.npz", "clinc150_e5.npz")]
arrays = {name: files[0][name] for name in ("y_train", "y_test")}
for part in ("x_train", "x_test"):
    arrays[part] = np.hstack([(f[part] - f["x_train"].mean(0)) / f["x_train"].var(0).mean() ** 0.5 for f in files])
np.savez("clinc150_two_encoders.npz", **arrays)
