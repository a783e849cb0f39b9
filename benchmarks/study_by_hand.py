"""Gradient tracking for logistic regression in SciPy, with 16 devices on a ring.

python benchmarks/study_by_hand.py FILE ROUNDS STEP,STEP,…
"""

import sys

import numpy as np
from scipy import optimize, sparse, special
from sklearn.datasets import load_svmlight_file

N, PENALTY = 16, 1e-3
W = sum(np.roll(np.eye(N), shift, 0) for shift in (-1, 0, 1)) / 3


def main(file: str, rounds: str, step_sizes: str) -> None:
    """Print the last suboptimality for each step size, after measuring it in every round."""
    x, y = load_svmlight_file(file)
    size = len(y) // N
    z = sparse.csr_matrix(x.multiply(y[:, None]))[: N * size]
    blocks, zeros = (
        sparse.block_diag([z[n * size : (n + 1) * size] for n in range(N)], "csr"),
        np.zeros((N, z.shape[1])),
    )

    def value(v: np.ndarray) -> float:
        return np.logaddexp(0, -(z @ v)).mean() + PENALTY / 2 * v @ v

    def gradients(v: np.ndarray) -> np.ndarray:
        return PENALTY * v - (blocks.T @ special.expit(-(blocks @ v.ravel()))).reshape(N, -1) / size

    best = optimize.minimize(value, zeros[0], jac=lambda v: gradients(zeros + v).mean(0), method="L-BFGS-B", tol=1e-15)
    for step_size in map(float, step_sizes.split(",")):
        theta, tracker, last, errors = zeros, zeros, zeros, []
        for _ in range(int(rounds)):
            new = gradients(theta)
            tracker, last = W @ tracker + new - last, new
            theta = W @ (theta - step_size * tracker)
            errors.append(value(theta.mean(0)) - best.fun)
        print(f"step size {step_size}: last suboptimality {errors[-1]:.3g}")


if __name__ == "__main__":
    main(*sys.argv[1:])
