"""A training loop without PyTorch, which uses ``Membership`` as the training wrapper does."""

from __future__ import annotations

import zlib

import numpy as np

from dectool.communicator import Message
from tests.elastic.virtual.schedule import STEPS

SIZE = 40
"""Numbers in a state, which is the step and copies of a hash of all results so far."""


def train(comm, method, life):
    """Run the steps; ``life`` computes, and takes notes."""
    ops, state, pending = comm._operations, np.zeros(SIZE, np.int64), None
    serves = method != "by node" or ops.node.rank == 0

    def absorb(step, result):
        state[1:] = zlib.crc32(result.tobytes(), int(state[1]))
        if method != "gossip":
            life.commit(step, (int(state[1]), *result.tolist()))

    def serve():
        nonlocal pending
        if serves and ops.has_requests():
            if pending is not None:
                absorb(int(state[0]), pending.wait())
                pending = None
            life.hold(state)
            buffers = (state[:1], state[1:]) if ops.needs_state() else (state[:1],)
            ops.admit(ops.survivors.issue_ticket(ops), Message(buffers, None))

    ops.advance(0)
    if method == "by node":
        ops.node.fail_together(range(ops.node.size))
    if ops.rejoining:
        ops.request_state(joins=False)
        life.compute(0.1)
        ticket, message = ops.request_state(joins=True)
        ops.survivors.apply_ticket(ticket)
        state = np.concatenate(message.buffers)
        life.restore(state, ticket.donor)
        life.compute(0.1)  # the dry step, for which the others wait
        ops.advance(1)
        ops.resume()
    while (step := int(state[0])) < life.world.last_step:
        life.begin(step)
        life.compute(0.3 if method == "uneven long rounds" and comm.rank == 0 else 1.0)
        # The result shows who has taken part, and at which step.
        own = np.zeros(comm.size)
        own[comm.rank] = 1 + step + STEPS * life.number
        if method == "gossip":
            absorb(step, comm.neighbor_allreduce(own))
        elif method == "overlap":
            previous, pending = pending, comm.iallreduce(own, "sum")
            if previous is not None:
                absorb(step, previous.wait())
        elif method == "every step" or (step + 1) % (16 if "long" in method else 3) == 0:
            absorb(step, comm.allreduce(own, "sum"))
        state[0] += 1
        ops.advance(1)
        serve()
        while ops.pause():
            life.compute(0.0)
            serve()
    if pending is not None:
        absorb(step, pending.wait())
    life.begin(step)
    life.has_completed = True
