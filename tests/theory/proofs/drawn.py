"""Draws algorithms, graphs and problems of every kind that ``certify`` accepts, with mistakes."""

import dataclasses
from dataclasses import dataclass

import numpy as np

from dectool import algorithms, compression, problems, topology
from dectool.algorithms import Algorithm, State
from tests.theory.proofs.soundness import draw_algorithm, draw_graph

DIM = 6


class Kinked(problems.Problem):
    """A diagonal quadratic, but for three rotated axes whose curvature jumps between mu and L."""

    vectorized = True

    def __init__(self, rng, h, b):
        super().__init__(len(h), (DIM,), "kinked")
        self.axes = np.tile(np.eye(DIM), (len(h), 1, 1))
        self.axes[:, 3:, 3:] = np.linalg.qr(rng.normal(size=(len(h), 3, 3))).Q
        self.h = h[:, None]
        self.b = b[:, None]
        self.bend = (h.min() + h.max() - 2 * self.h) * (np.arange(DIM) >= 3)
        self.width = 10 ** rng.uniform(-1, 0.5, self.h.shape)

    def _values(self, X, rows):
        t = X @ self.axes[rows]
        inner = np.clip(t, -self.width[rows], self.width[rows])
        kink = self.bend[rows] * inner * (t - inner / 2)
        return (self.h[rows] * t**2 / 2 - self.b[rows] * t + kink).sum(axis=-1)

    def _grads(self, X, rows):
        t = X @ self.axes[rows]
        inner = np.clip(t, -self.width[rows], self.width[rows])
        return (self.h[rows] * t - self.b[rows] + self.bend[rows] * inner) @ self.axes[rows].mT

    def _curvature(self):
        return problems.Curvature(self.h.max(), self.h.max(), self.h.min(), self.h.min())


@dataclass(frozen=True)
class Hidden(Algorithm):
    """A primal-dual method with a mode that cancels in exact arithmetic, and may grow."""

    lr: float
    growth: float
    place: str

    def init(self, comm, x, grad):
        return State(x=x, z=0 * x, v=0 * x)

    def step(self, comm, s, grad):
        Wx, Wz, Wv = comm.neighbor_allreduce((s.x, s.z, s.v))
        x = Wx - self.lr * grad(s.x)
        if self.place == "field":
            return State(x=(x + s.v) - s.v, z=s.z, v=s.x + self.growth * s.v)
        if self.place == "difference":  # z and v are equal, but for their rounding
            z = self.growth * (s.z - s.v) + s.x / 3
            return State(x=x + (s.z - s.v), z=z, v=s.x - s.x * 2 / 3)
        v = s.x + self.growth * Wv
        return State(x=x - 0.1 * (s.z - Wz), z=s.z + v, v=v)


@dataclass(frozen=True)
class Compressing(Algorithm):
    """Compresses a difference that vanishes, or a vector that does not."""

    lr: float
    gain: float
    compressor: object
    sent: str
    fresh: bool

    def init(self, comm, x, grad):
        return State(x=x, known=0 * x)

    def send(self, comm, vector):
        payload = comm.compress(vector, self.compressor, number=None if self.fresh else 0)
        return self.compressor.decompress(payload)

    def step(self, comm, s, grad):
        g = grad(s.x)
        if self.sent == "gradient":
            return s.replace(x=comm.neighbor_allreduce(s.x - self.lr * self.send(comm, g)))
        if self.sent == "change of the gradient":
            change = self.send(comm, g - s.known)
            x = comm.allreduce(s.x - self.lr * (s.known + change))
            return State(x=x, known=s.known + self.gain * change)
        x = s.x - self.lr * g
        base = 0 * x if self.sent == "iterate" else s.known
        known = base + self.send(comm, x - base)
        return State(x=x + self.gain * (comm.neighbor_allreduce(known) - known), known=known)


@dataclass(frozen=True)
class Tossing(Algorithm):
    """Averages if a coin says so, which may be the same coin for many steps."""

    lr: float
    p: float
    correction: float
    held: int

    def init(self, comm, x, grad):
        return State(x=x, h=0 * x)

    def step(self, comm, s, grad):
        local = s.x - self.lr * (grad(s.x) - self.correction * s.h)
        number = grad.step if self.held == 1 else grad.step // self.held
        if comm.rng("coin", number, shared=True).random() >= self.p:
            return State(x=local, h=s.h)
        x = (local + comm.neighbor_allreduce(local)) / 2
        return State(x=x, h=s.h + (x - local) * self.p / self.lr)


@dataclass(frozen=True)
class Delayed(Algorithm):
    """Applies an old gradient, whose age is fixed or drawn."""

    lr: float
    delay: int
    age: str

    def init(self, comm, x, grad):
        return State(x=x, old=(0 * x,) * self.delay)

    def step(self, comm, s, grad):
        gradients = (grad(s.x), *s.old)
        age = self.delay
        if self.age != "fixed":
            age = comm.rng("age", shared=self.age == "shared").integers(self.delay + 1)
        return State(x=comm.neighbor_allreduce(s.x - self.lr * gradients[age]), old=gradients[:-1])


@dataclass(frozen=True)
class Proximal(Algorithm):
    """Proximal exact diffusion, whose limit is the optimum if ``weight`` is 1."""

    lr: float
    weight: float

    composite = True

    def init(self, comm, x, grad):
        return State(x=x, correction=0 * x)

    def step(self, comm, s, grad):
        local = s.x - self.lr * grad(s.x)
        z = local + s.correction
        z = (z + comm.neighbor_allreduce(z)) / 2
        return State(x=grad.prox_regularizer(z, self.weight * self.lr), correction=z - local)


class Draw:
    """The algorithm, graphs and problem of a seed; consecutive seeds take turns among the kinds."""

    def __init__(self, seed):
        rng = self.rng = np.random.default_rng(seed)
        self.kind = [*KINDS][seed % len(KINDS)]
        self.n = self.pick(3, 4)
        self.mu = 10 ** rng.uniform(-1, 1)
        self.L = self.mu * 10 ** rng.uniform(0.1, 1)
        self.lr = 10 ** rng.uniform(-1, 0.4) / self.L
        h = rng.choice([self.mu, self.L], (self.n, DIM))
        h[:, :2] = self.mu, self.L
        b = h * (rng.normal(size=DIM) + self.pick(0.1, 1) * rng.normal(size=h.shape))
        self.smooth = problems.Quadratic(h=h, b=b)
        self.graphs = draw_graph(rng, self.n)
        self.l1 = 0.0
        self.noise = 0.0
        self.algorithm = KINDS[self.kind](self)
        if self.algorithm.oracle == "gradient" and rng.random() < 0.6:
            self.smooth = Kinked(rng, h, b)
        self.noiseless = self.regularize(self.smooth)
        noisy = self.smooth.with_noise(self.noise) if self.noise else self.smooth
        self.problem = self.regularize(noisy)

    def regularize(self, problem):
        return problems.Composite(problem, problems.L1(self.l1)) if self.l1 else problem

    def pick(self, *options):
        return options[self.rng.integers(len(options))]

    def pick_shipped(self, names, **values):
        kind = algorithms.ALGORITHMS[self.pick(*names.split())]
        fields = {field.name for field in dataclasses.fields(kind)}
        values["lr"] = self.lr
        return kind(**{name: value for name, value in values.items() if name in fields})

    def pick_linear(self, names):
        if self.rng.random() < 0.6:
            return self.pick_shipped(names, period=2, beta=0.3)
        return self.draw_fixed()

    def draw_fixed(self):
        return draw_algorithm(self.rng, self.smooth, topology.path(self.n))

    def draw_rounds(self):
        self.graphs = self.pick(topology.path, topology.directed_ring)(self.n)
        return self.pick_shipped("DGDt NEARDGD", rounds=self.pick(2, 12, 13))

    def draw_hidden(self):
        self.graphs = self.pick(self.graphs, self.graphs, topology.one_peer_exponential(self.n))
        growth = self.pick(0.5, 0.9, 1.05, -1.05, 1.2)
        return Hidden(self.lr / 2, growth, self.pick("mean", "mean", "field", "difference"))

    def draw_schedule(self):
        irregular = topology.periodic([self.graphs, topology.path(self.n)])
        self.graphs = self.pick(irregular, *[topology.one_peer_exponential(self.n)] * 2)
        return self.pick_linear("Gossip ATC DGD DIGing ATCGradientTracking NIDS DmSGD SGP")

    def draw_directed(self):
        self.graphs = topology.random_digraph(self.n, 0.5, seed=int(self.rng.integers(1000)))
        self.lr /= 2
        return self.pick_linear("Gossip ATC AB PushPull ATCPushPull")

    def draw_push_sum(self):
        W = np.eye(self.n) + np.roll(np.eye(self.n), 1, axis=0)
        W += self.rng.random(W.shape) < 0.3
        self.graphs = topology.from_matrix(W / W.sum(axis=0))
        self.lr /= 2
        return self.pick_shipped("PushSum SGP SubgradientPush PushDIGing ADDOPT")

    def draw_compressed(self):
        k = self.pick(2, 4, 5)
        compressor = self.pick(
            compression.TopK(k),
            compression.TopK(k),
            compression.RandomK(k, unbiased=False),
            compression.RandomK(k, unbiased=True),
            compression.QSGD(4),
            compression.MinMax8(),
            compression.Identity(),
        )
        self.graphs = self.pick(topology.ring, topology.path)(self.n)
        gain = self.rng.uniform(0.1, 0.7)
        if self.kind == "own compression":
            sent = self.pick("gradient", "iterate", "change of the gradient", "change of x")
            return Compressing(self.lr, gain, compressor, sent, self.pick(True, True, True, False))
        names = "CHOCO CHOCOGossip EF21 LEAD CEDAS BEER DCD QSGD EFSGD DeepSqueeze"
        return self.pick_shipped(names, compressor=compressor, gamma=gain, eta=gain, rate=0.3)

    def draw_prox(self):
        self.l1 = self.L * self.rng.uniform(0.05, 0.5)
        if self.rng.random() < 0.7:
            return Proximal(self.lr, self.pick(1.0, 1.0, 2.0))
        return self.pick_shipped("NIDS PGEXTRA")

    def draw_coin(self):
        p = self.rng.uniform(0.1, 0.9)
        if self.rng.random() < 0.4:
            return algorithms.ProxSkip(self.lr, p=p, mixing=self.rng.uniform(0.3, 0.9))
        return Tossing(self.lr, p, self.pick(1.0, 1.0, 0.0, 3.0), self.pick(*[1] * 7, 200))

    def draw_random_graphs(self):
        ring = topology.ring(self.n)
        self.graphs = self.pick(
            topology.random_pair(ring),
            topology.random_pair(topology.path(self.n)),
            topology.random_matching(ring),
            topology.random_one_peer(self.n),
            topology.random_choice([ring, topology.path(self.n)], [0.2, 0.8]),
        )
        self.lr /= 2
        return self.pick_linear("Gossip ATC DIGing ATCGradientTracking")

    def draw_delay(self):
        return Delayed(self.lr / 2, self.pick(1, 2, 3), self.pick("fixed", "shared", "own"))

    def draw_noise(self):
        self.noise = self.L * self.pick(0.1, 1.0, 10.0)
        other = self.pick(
            None, None, None, self.draw_schedule, self.draw_compressed, self.draw_coin
        )
        return other() if other else self.pick_linear("ATC DGD NIDS DIGing LocalSGD AllReduceGD")


KINDS = {
    "fixed graph": Draw.draw_fixed,
    "rounds": Draw.draw_rounds,
    "hidden mode": Draw.draw_hidden,
    "schedule": Draw.draw_schedule,
    "directed": Draw.draw_directed,
    "push-sum": Draw.draw_push_sum,
    "compression": Draw.draw_compressed,
    "own compression": Draw.draw_compressed,
    "prox": Draw.draw_prox,
    "coin": Draw.draw_coin,
    "random graphs": Draw.draw_random_graphs,
    "delay": Draw.draw_delay,
    "noise": Draw.draw_noise,
}
