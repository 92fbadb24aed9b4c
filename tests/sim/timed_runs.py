"""Generated asynchronous methods, whose records must equal those of a loop over events.

``python -m tests.sim.timed_runs FIRST COUNT`` checks the seeds from FIRST on.
"""

import math
import sys
import traceback
from dataclasses import dataclass

import numpy as np

import dectool
from dectool import algorithms, problems, sim, topology
from dectool.algorithms import Algorithm, State
from tests.sim.event_loop import LR, SHARE, Case, EventLoop

FAMILIES = ("server", "messages", "puts", "adds")
BUILT_IN = (
    algorithms.ADPSGD,
    algorithms.SwarmSGD,
    algorithms.AsynchronousGradientPush,
    algorithms.NewestModelAverage,
)
NETWORKS = {
    "instant": lambda n: None,
    "AlphaBeta": lambda n: sim.AlphaBeta(latency=0.25),
    "LogGP": lambda n: sim.LogGP(L=0.125, o=0.0625, g=0.125, G=0.0),
    "Fabric": lambda n: sim.Fabric(nodes=n, nic=sim.Link(1024.0, latency=0.125)),
}


def pick(rng, choices):
    return choices[rng.integers(len(choices))]


def generate_program(rng, family, rank):
    """Return the actions of a step."""

    def pick_some(*actions):
        return [pick(rng, actions) for _ in range(rng.integers(3))]

    if family == "server" and rank == 0:
        return (pick(rng, ["serve", "serve_or_time_out"]), *pick_some("serve", "pause"))
    if family == "server":
        exchanges = [("send", "receive"), ("send", "listen"), ("poll",), ("renew_request",)]
        return ("descend", *pick(rng, exchanges), *pick_some("descend", "pause"))
    if family == "messages":
        actions = ["descend", "gossip", "listen", *pick_some("gossip", "listen", "pause")]
        shuffled = rng.permutation(actions).tolist()
        return tuple(shuffled) if rank == 0 else ("descend", *shuffled)  # no tie at time 0
    if family == "puts":
        actions = [pick(rng, ["put", "iput"]), "update", *pick_some("put", "descend", "pause")]
    else:
        extra = pick_some("subtract", "descend", "pause", "iput", "update")
        actions = [pick(rng, ["add", "iadd"]), "read", *extra]
    return ("descend", *rng.permutation(actions).tolist())


def generate_case(seed):
    """Return a case without ties between ranks, whose order the simulator is free to choose."""
    rng = np.random.default_rng(seed)
    family = FAMILIES[seed % len(FAMILIES)]
    n = int(rng.integers(3, 7))
    compute = rng.uniform(0.3, 1.0, n) * rng.choice([1, 1, 1, 4, 30], n)
    compute[1] = 0.5  # its events may fall on the times of records
    outages = []
    # One rank survives, and so does a server, without which workers would raise an error.
    for rank in range(2 if family == "server" else 1, n):
        time = 1.5  # windows are open by then
        while time < math.inf and rng.random() < 0.4:
            crash = time + rng.uniform(0.0, 8.0)
            time = crash + rng.uniform(0.1, 1.0) * pick(rng, [0.3, 4.0, math.inf])
            outages.append((rank, crash, time))
    return Case(
        programs=tuple(generate_program(rng, family, rank) for rank in range(n)),
        has_window=family in ("puts", "adds"),
        W=pick(rng, [topology.ring, topology.star, topology.complete])(n).W.toarray(),
        x0=rng.normal(size=(n, 2)),
        targets=rng.normal(size=(n, 2)),
        compute=compute,
        patience=rng.uniform(0.1, 0.6, n),
        latency=rng.uniform(0.1, 1.0, (n, n)) * pick(rng, [0.0, 0.2, 1.4]),
        outages=outages,
        detection=rng.uniform(0.01, 0.5),
        duration=pick(rng, [8.0, 10.25]),
        interval=pick(rng, [0.5, 1.0, 3.0]),
    )


@dataclass(frozen=True)
class Generated(Algorithm):
    programs: tuple
    patience: tuple
    has_window: bool

    asynchronous = True
    waits = False

    def init(self, comm, x, grad):
        if self.has_window:
            comm.window(x, name="x")
        return State(x=x, k=0, request=None)

    def step(self, comm, s, grad):
        for action in self.programs[comm.rank]:
            if action == "descend":
                s.x[:] -= self.descend(comm, s, grad)  # records must not see this change early
            elif action == "pause":
                comm.elapse(self.patience[comm.rank] * (s.k % 3))
            elif self.has_window:
                s = self.use_window(comm, s, action)
            else:
                s = self.exchange(comm, s, action)
        return s.replace(k=s.k + 1)

    def descend(self, comm, s, grad):
        return LR * grad(s.x)

    def choose_neighbor(self, comm, s):
        neighbors = sorted(comm.topology.out_neighbors(comm.rank))
        return neighbors[s.k % len(neighbors)]

    def use_window(self, comm, s, action):
        window = comm.windows["x"]
        match action:
            case "put" | "iput":
                getattr(window, action)(s.x)
            case "add" | "iadd":
                getattr(window, action)(SHARE * s.x, [self.choose_neighbor(comm, s)])
            case "subtract":
                window.add(-SHARE * s.x, [comm.rank])
            case "update":
                s = s.replace(x=window.update())
            case "read":
                s = s.replace(x=window.value)
        return s

    def exchange(self, comm, s, action):
        def merge(x):
            return s.replace(x=(s.x + x) / 2)

        match action:
            case "send":
                comm.send(s.x, 0)
            case "gossip":
                comm.send(s.x, self.choose_neighbor(comm, s))
            case "receive":
                s = merge(comm.recv(0))
            case "listen" | "serve" | "serve_or_time_out":
                timeout = None if action == "serve" else self.patience[comm.rank]
                if (received := comm.recv_any(timeout=timeout)) is None:
                    return s
                source, x = received
                s = merge(x)
                if action != "listen":
                    comm.send(s.x, source)
            case "poll" if s.request is not None and not s.request.test():
                pass
            case "poll" | "renew_request":
                if s.request is not None:
                    s = merge(s.request.wait())
                comm.send(s.x, 0)
                s = s.replace(request=comm.irecv(0))
        return s


def list_crashes(outages):
    return [
        sim.Crash(rank, at=crash, restart_after=None if restart == math.inf else restart - crash)
        for rank, crash, restart in outages
    ]


def simulate(case, **changes):
    """Return the columns of a case's history, with the models of each record as "X"."""
    models = []

    def keep(X):
        models.append(X.copy())
        return 0.0

    arguments = {
        "algorithm": Generated(case.programs, tuple(case.patience), case.has_window),
        "problem": problems.Quadratic(h=np.ones_like(case.targets), b=case.targets),
        "topology": case.W,
        "x0": case.x0,
        "duration": case.duration,
        "record_interval": case.interval,
        "compute": sim.PerRank(case.compute),
        "network": sim.AlphaBeta(latency=case.latency),
        "faults": list_crashes(case.outages),
        "detection": case.detection,
        "missing": "self",
        "metrics": {"kept": keep},
    }
    history = dectool.solve(**arguments | changes)
    np.testing.assert_array_equal(history.x, models[-1])
    columns = {name: history[name] for name in history.last}
    return {"alive": np.full(len(models), len(case.W)), "X": np.array(models)} | columns


def check_against_loop(seed):
    case = generate_case(seed)
    columns = simulate(case)
    for name, expected in EventLoop(case).run().items():
        np.testing.assert_allclose(columns[name], expected, rtol=0, atol=1e-12, err_msg=name)


def check_halving(case, **changes):
    coarse = simulate(case, **changes)
    fine = simulate(case, record_interval=case.interval / 2, **changes)
    shared = np.isin(fine["time"], coarse["time"])
    for name in sorted(coarse.keys() - {"change"}):  # the change is that since the last record
        np.testing.assert_array_equal(fine[name][shared], coarse[name], err_msg=name)


def check_halving_with_ties(seed, network, method=None):
    """Check a case whose steps, timeouts, crashes and records often fall on the same times."""
    case = generate_case(seed)
    n = len(case.W)
    last_outages = {rank: np.ceil([crash, restart]) for rank, crash, restart in case.outages}
    outages = [(rank, crash + 1, restart + 2) for rank, (crash, restart) in last_outages.items()]
    if method is algorithms.AsynchronousGradientPush:  # a restart would need the lost mass
        outages = [(rank, crash, math.inf) for rank, crash, _ in outages]
    generated = Generated(case.programs, (0.25,) * n, case.has_window)
    check_halving(
        case,
        algorithm=generated if method is None else method(lr=LR),
        compute=sim.Constant(0.5),
        network=NETWORKS[network](n),
        faults=list_crashes(outages),
        detection=0.25,
    )


def check_seed(seed):
    check_against_loop(seed)
    rng = np.random.default_rng([seed, 1])
    network = pick(rng, [None, *NETWORKS])
    if network is None:
        check_halving(generate_case(seed))
    else:
        check_halving_with_ties(seed, network, pick(rng, [None, None, pick(rng, BUILT_IN)]))


def main(first, count):
    failed = []
    for seed in range(first, first + count):
        try:
            check_seed(seed)
        except AssertionError, dectool.DectoolError:
            print(f"seed {seed}: {traceback.format_exc(limit=3)}", flush=True)
            failed.append(seed)
    print(f"{len(failed)} of {count} seeds failed: {failed}")
    return bool(failed)


if __name__ == "__main__":
    sys.exit(main(*map(int, sys.argv[1:])))
