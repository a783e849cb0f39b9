"""The problems and the splits of published experiments, rebuilt from their sources' descriptions and seeds."""

import numpy as np

Examples = tuple[np.ndarray, np.ndarray]


def draw_like_torch(random: np.random.RandomState, *shape: int) -> np.ndarray:
    """Draw the float64 numbers of `torch.randn`, which applies the Box-Muller transform to the same generator."""

    def draw_uniform(count: int) -> np.ndarray:
        return random.randint(2**64, size=count, dtype=np.uint64) % 2**53 / 2**53

    def transform(radial: np.ndarray, angular: np.ndarray) -> np.ndarray:
        points = np.sqrt(-2 * np.log1p(-radial)) * np.exp(2j * np.pi * angular)
        return np.stack([points.real, points.imag], axis=1).ravel()

    def transform_blocks(uniform: np.ndarray) -> np.ndarray:
        blocks = uniform.reshape(-1, 2, 8)
        return transform(blocks[:, 0], blocks[:, 1])

    values = draw_uniform(np.prod(shape))
    if len(values) < 16:
        return transform(values[1::2], values[::2]).reshape(shape)
    whole = len(values) // 16 * 16
    values[:whole] = transform_blocks(values[:whole])
    if whole < len(values):
        values[-16:] = transform_blocks(draw_uniform(16))
    return values.reshape(shape)


def draw_relaysgd_quadratics(devices: int, heterogeneity: float, distance: float) -> list[Examples]:
    """Return each device's `(A, b)` for the loss ½‖Ax − b‖², whose optimum lies at `distance` from zero."""
    random = np.random.RandomState(0)
    left, _, right = np.linalg.svd(draw_like_torch(random, devices, 10, 10))
    a = left * np.linspace(0.5, 1, 10) @ right
    b = np.einsum("nij,nj->ni", a, draw_like_torch(random, devices, 10))
    b -= a @ np.linalg.lstsq(a.reshape(-1, 10), b.ravel())[0]
    gradients = np.einsum("nij,ni->nj", a, b)
    b *= np.sqrt(heterogeneity / np.square(gradients).sum(1).mean())
    direction = draw_like_torch(random, 10)
    b += a @ direction * distance / np.linalg.norm(direction)
    return list(zip(a, b, strict=True))


def build_counterexample() -> list[Examples]:
    """Return five devices' `(A, b)`; the matrices are overlapping blocks that add up to a tridiagonal matrix."""
    differences = np.diff(np.eye(21), axis=0).reshape(5, 4, 21)
    a = differences.transpose(0, 2, 1) @ differences
    a[0, 0, 0] += 1
    a[-1, -1, -1] += 1
    b = np.zeros((5, 21))
    b[0, 0] = 1
    return list(zip(a, b, strict=True))


def split_like_pfedme(x: np.ndarray, y: np.ndarray) -> dict[str, list[Examples]]:
    """Divide all 70,000 images of MNIST among 20 devices with two digits each, as pFedMe's code did in 2020.

    Every device takes the FIRST images of its digits, so most test images are training images of another device. Use
    this split only to repeat the published numbers.
    """
    x = x.reshape(len(x), -1).astype("float32")
    x = (x - x.mean(0)) / (x.std(0) + 0.001)
    random = np.random.RandomState(1)
    counts = np.zeros((4, 10), int)
    for digit, remaining in enumerate(np.bincount(y)):
        for part in range(3):
            counts[part, digit] = random.randint(remaining // 5, remaining // 2)
            remaining -= counts[part, digit]
        counts[3, digit] = remaining
    splits: dict[str, list[Examples]] = {"train": [], "test": []}
    for device, pair in enumerate(counts.reshape(20, 2)):
        parts = [np.flatnonzero(y == (device + offset) % 10)[:count] for offset, count in enumerate(pair)]
        rows = random.permutation(np.concatenate(parts))
        for name, chosen in zip(splits, np.split(rows, [3 * len(rows) // 4]), strict=True):
            splits[name].append((x[chosen], y[chosen]))
    return splits
