"""Six common methods, each as a user's algorithm and as a NumPy generator of its iterates.

A generator takes the mixing matrices of one period, the initial iterates (n, d), the gradient of
all ranks, and the step size.
"""

from __future__ import annotations

import itertools
from dataclasses import dataclass

import numpy as np

from dectool import compression
from dectool.algorithms import Algorithm, Needs, State

FIFTH = compression.TopK(0.2)


@dataclass(frozen=True)
class Diffusion(Algorithm):
    lr: float

    def init(self, comm, x, grad):
        return State(x=x)

    def step(self, comm, s, grad):
        return State(x=comm.neighbor_allreduce(s.x - self.lr * grad(s.x)))

    @staticmethod
    def iterate(matrices, X, grad, lr):
        for W in itertools.cycle(matrices):
            yield (X := W @ (X - lr * grad(X)))


class GradientTracking(Diffusion):
    def init(self, comm, x, grad):
        first = grad(x)
        return State(x=x, tracker=first, last=first)

    def step(self, comm, s, grad):
        x = comm.neighbor_allreduce(s.x - self.lr * s.tracker)
        new = grad(x)
        return State(x=x, tracker=comm.neighbor_allreduce(s.tracker + new - s.last), last=new)

    @staticmethod
    def iterate(matrices, X, grad, lr):
        tracker = last = grad(X)
        for W in itertools.cycle(matrices):
            X = W @ (X - lr * tracker)
            new = grad(X)
            tracker = W @ (tracker + new - last)
            last = new
            yield X


class EXTRA(Diffusion):
    def init(self, comm, x, grad):
        return State(x=x, dual=np.zeros_like(x))

    def step(self, comm, s, grad):
        mixed = comm.neighbor_allreduce(s.x)
        return State(x=mixed - self.lr * grad(s.x) - s.dual, dual=s.dual + (s.x - mixed) / 2)

    @staticmethod
    def iterate(matrices, X, grad, lr):
        dual = np.zeros_like(X)
        for W in itertools.cycle(matrices):
            mixed = W @ X
            X, dual = mixed - lr * grad(X) - dual, dual + (X - mixed) / 2
            yield X


class CHOCO(Diffusion):
    def init(self, comm, x, grad):
        return State(x=x, public=np.zeros_like(x), mixed=np.zeros_like(x))

    def step(self, comm, s, grad):
        x = s.x - self.lr * grad(s.x)
        message = comm.compress(x - s.public, FIFTH)
        public = s.public + FIFTH.decompress(message)
        mixed = s.mixed + comm.neighbor_allreduce(message)
        return State(x=x + 0.2 * (mixed - public), public=public, mixed=mixed)

    @staticmethod
    def iterate(matrices, X, grad, lr):
        public = np.zeros_like(X)
        ranks = np.arange(len(X))[:, None]
        dropped = X.shape[1] - X.shape[1] // 5
        for W in itertools.cycle(matrices):
            X = X - lr * grad(X)
            sent = ranks, np.abs(X - public).argpartition(dropped)[:, dropped:]
            public[sent] = X[sent]
            yield (X := X + 0.2 * (W @ public - public))


class GradientPush(Diffusion):
    needs = Needs("column stochastic")

    def init(self, comm, x, grad):
        return State(x=x, total=x, weight=np.ones(1))

    def step(self, comm, s, grad):
        total = comm.neighbor_allreduce(s.total - self.lr * grad(s.x))
        weight = comm.neighbor_allreduce(s.weight)
        return State(x=total / weight, total=total, weight=weight)

    @staticmethod
    def iterate(matrices, X, grad, lr):
        total = X
        weight = np.ones((len(X), 1))
        for W in itertools.cycle(matrices):
            total = W @ (total - lr * grad(X))
            weight = W @ weight
            yield (X := total / weight)


class ClippedLocalSteps(Diffusion):
    def init(self, comm, x, grad):
        return State(x=x, velocity=np.zeros_like(x))

    def step(self, comm, s, grad):
        count = grad.step + 1
        g = grad(s.x)
        velocity = 0.9 * s.velocity + g / np.maximum(np.linalg.norm(g), 1.0)
        x = s.x - self.lr * count**-0.5 * velocity
        return State(x=x if count % 4 else comm.neighbor_allreduce(x), velocity=velocity)

    @staticmethod
    def iterate(matrices, X, grad, lr):
        velocity = np.zeros_like(X)
        for count, W in enumerate(itertools.cycle(matrices), 1):
            G = grad(X)
            velocity = 0.9 * velocity + G / np.maximum(np.sqrt(np.vecdot(G, G)), 1.0)[:, None]
            X = X - lr * count**-0.5 * velocity
            yield (X := X if count % 4 else W @ X)


METHODS = (Diffusion, GradientTracking, EXTRA, CHOCO, GradientPush, ClippedLocalSteps)
