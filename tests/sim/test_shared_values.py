"""Collectives that ranks compute in shared memory, from the formulas of their rounds."""

import os
import sys
from contextlib import contextmanager
from functools import partial

import numpy as np
import pytest
from hypothesis import given, settings, strategies as st

import dectool
from dectool._training.processes._dataflow import COMBINE, trace_rounds
from dectool._training.processes._shared_file import SharedFile, create_file
from dectool._training.processes._values import SharedBuffer, read_message, write_message
from dectool.communicator import Message
from dectool.communicator.operations import _rounds
from dectool.communicator.operations._node_rounds import block_placement, grid_of


@contextmanager
def shared_file():
    descriptor = create_file()
    try:
        yield SharedFile(descriptor), lambda: os.fstat(descriptor)
    finally:
        os.close(descriptor)


def select_rounds(name, size, elements):
    if name in _rounds.ALLREDUCE:
        return _rounds.ALLREDUCE[name], _rounds.aligned_blocks(elements, size)
    if name == "binomial":
        return partial(_rounds.binomial_broadcast, root=1), _rounds.blocks(elements, size)
    grid = grid_of(block_placement(size, 2))
    return getattr(grid, name), grid.cuts(elements, 4)


def run_in_memory(file, rounds, cuts, inputs, order):
    size = len(inputs)
    data = [x.copy() for x in inputs]
    buffers = {}
    for rank in range(size):
        flow = trace_rounds(rounds, rank, size, tuple(cuts.tolist()), reduces=True)
        buffers[rank] = SharedBuffer(file, file, data[rank], flow, rank)
    offsets = {rank: buffer.offsets for rank, buffer in buffers.items()}
    leases = [buffer.leased_blocks for buffer in buffers.values()]
    for rank in order:
        buffers.pop(rank).complete(offsets, "sum", "float32")
        # The rank's next call overwrites the memory that it has freed.
        scribble = np.full_like(data[rank], np.nan)
        file.write(file.allocate(scribble.nbytes).offset, scribble)
    del leases
    return data


@pytest.mark.parametrize(
    "name", [*_rounds.ALLREDUCE, "binomial", "allreduce", "reduce_in_nodes", "broadcast"]
)
@settings(max_examples=4)
@given(st.integers(3, 7).flatmap(lambda n: st.permutations(range(n))), st.integers(0, 300))
def test_results_are_bitwise_those_of_messages_in_any_order_of_ranks(name, order, elements):
    size = len(order)
    rounds, cuts = select_rounds(name, size, elements)
    inputs = np.random.default_rng(elements).lognormal(0, 4, (size, elements)).astype("float32")

    def program(comm):
        arguments = ("float32",), "sum", "test", None, [cuts]
        return comm._operations.run_rounds(rounds, [inputs[comm.rank]], *arguments)[0]

    with shared_file() as (file, _):
        results = run_in_memory(file, rounds, cuts, inputs, order)
    np.testing.assert_array_equal(results, dectool.run(program, n=size).values)


def test_a_ring_sums_each_block_once_and_keeps_one_on_each_rank():
    flow = trace_rounds(_rounds.ring, 1, 3, (0, 2, 4, 6), reduces=True)
    assert flow.pieces[0].formula == (0, 1, COMBINE, 2, COMBINE)
    assert (flow.sums, flow.hosted, flow.is_read_later) == ([1, 1, 1], 2, False)


def test_a_message_keeps_its_memory_until_its_parcel_is_dropped():
    arrays = np.arange(1000.0).reshape(10, 100).T, np.array([True]), np.zeros(0, "int8")
    with shared_file() as (file, measure):
        kept = write_message(file, Message(arrays, None, 7))
        sizes = set()
        for _ in range(3):
            write_message(file, Message([np.ones_like(array) for array in arrays], None))
            sizes.add(measure().st_size)
        message = read_message(file, kept)
    assert len(sizes) == 1
    assert (kept.nbytes, message.sequence) == (8001, 7)
    for received, sent in zip(message.buffers, arrays, strict=True):
        np.testing.assert_array_equal(received, sent, strict=True)


def test_the_memory_of_a_size_that_is_no_longer_used_is_given_back():
    with shared_file() as (file, measure):
        write_message(file, Message([np.ones(4 << 20, np.uint8)], None))
        kept = write_message(file, Message([np.ones(1 << 20, np.uint8)], None))
        write_message(file, Message([np.ones(2 << 20, np.uint8)], None))
        assert read_message(file, kept).buffers[0].all()
        assert measure().st_blocks * 512 < (4 if sys.platform == "linux" else 8) << 20
