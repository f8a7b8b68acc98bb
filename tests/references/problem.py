"""What the references run on, and what they return: quadratics that differ between workers; a trace."""

from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

NOISE_ROWS = 256  # the noise repeats after so many steps


@dataclass(frozen=True)
class Problem:
    """W workers; worker i at step t has f_i(x) = (x - b_i - e_ti)' A_i (x - b_i - e_ti) / 2.

    A [W, n, n] is symmetric positive definite and differs between workers, as do the minimisers
    b [W, n]. The noise e [NOISE_ROWS, W, n] stands for the data of the step; step t uses row
    t mod NOISE_ROWS.
    """

    A: np.ndarray
    b: np.ndarray
    e: np.ndarray

    @property
    def workers(self):
        """W."""
        return self.b.shape[0]

    @property
    def dimension(self):
        """The number n of coordinates."""
        return self.b.shape[1]

    @property
    def minimiser(self):
        """Where the mean over workers of A_i (x - b_i) vanishes (the noise left out)."""
        return np.linalg.solve(self.A.sum(0), np.einsum("wij,wj->i", self.A, self.b))

    def arrays(self, t):
        """The batch of step t, from which a reader builds the same loss: A [W, n, n], b [W, n]."""
        return dict(A=self.A, b=self.b + self.e[t % NOISE_ROWS])

    def gradient(self, t, points):
        """g_i = A_i (x_i - b_i - e_ti) for points [W, n]."""
        return np.einsum("wij,wj->wi", self.A, points - self.arrays(t)["b"])

    def loss(self, t, points):
        """f_i(x_i) at step t, one value for each worker, for points [W, n]."""
        r = points - self.arrays(t)["b"]
        return 0.5 * np.einsum("wi,wij,wj->w", r, self.A, r)


def quadratic(workers, dimension, *, seed, noise=0.0):
    """Draw a Problem: eigenvalues of A_i between 0.5 and 2, minimisers and noise normal."""
    draw = np.random.default_rng(seed)
    A = np.empty((workers, dimension, dimension))
    for i in range(workers):
        Q, _ = np.linalg.qr(draw.normal(size=(dimension, dimension)))
        A[i] = Q @ np.diag(draw.uniform(0.5, 2.0, dimension)) @ Q.T
        A[i] = (A[i] + A[i].T) / 2
    b = draw.normal(size=(workers, dimension))
    e = noise * draw.normal(size=(NOISE_ROWS, workers, dimension))
    return Problem(A, b, e)


class Trace(NamedTuple):
    """What a reference returns; both lists have steps + 1 entries, entry t is *before* step t.

    points[t] [W, n] is where worker i takes its gradient of step t; readout[t] [n] is the model.
    """

    points: list
    readout: list

    @classmethod
    def begin(cls, points, readout):
        """A trace with entry 0."""
        return cls([], []).record(points, readout)

    def record(self, points, readout):
        """Append one entry (copied, so that a reference may write into its arrays)."""
        self.points.append(np.array(points))
        self.readout.append(np.array(readout))
        return self


def copies(problem, x):
    """The same vector x for every worker, [W, n], free to be written into."""
    return np.tile(np.asarray(x, np.float64), (problem.workers, 1))
