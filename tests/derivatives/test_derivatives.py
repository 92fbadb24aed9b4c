"""First and second derivatives of every operation equal those of its dense matrix form."""

from __future__ import annotations

import numpy as np
import pytest

import dectool
from dectool.communicator import _members as members
from tests.derivatives import operations
from tests.derivatives.operations import GRAPH, ROWS, check_row, run_row

HOW = {"topology": GRAPH, "ranks_per_node": 2}
STACKABLE = [name for name, row in ROWS.items() if row.is_stackable]


@pytest.mark.parametrize("name", STACKABLE)
def test_stacked_has_the_derivatives_of_the_dense_form(name):
    values = dectool.run(run_row, args=("cpu", name), backend="stacked", **HOW).values
    check_row(name, values, "stacked")


@pytest.mark.parametrize("name", ROWS)
def test_sim_has_the_derivatives_of_the_dense_form(name):
    check_row(name, dectool.run(run_row, args=("cpu", name), backend="sim", **HOW).values, "sim")


@pytest.mark.parametrize("name", ROWS)
def test_mpi_has_the_bits_of_sim(name, cluster):
    values = cluster.run(run_row, args=("cpu", name), **HOW).values
    check_row(name, values, "mpi")
    simulated = dectool.run(run_row, args=("cpu", name), backend="sim", **HOW).values
    np.testing.assert_equal(values, simulated)


@pytest.mark.parametrize("backend", ["stacked", "sim"])
def test_what_is_not_differentiable_is_refused(backend):
    run = dectool.run(operations.list_refusals, args=("cpu",), backend=backend, **HOW)
    operations.check_refusals(run.values[0])


def test_mpi_refuses_the_same(cluster):
    operations.check_refusals(cluster.run(operations.list_refusals, args=("cpu",), **HOW).values[0])


def test_every_member_that_takes_a_value_has_a_row():
    differentiable = {row.operation for row in ROWS.values()}
    assert differentiable == set(operations.ARGUMENTS)
    refused = {*operations.NON_BLOCKING, *operations.NO_ADJOINT, *operations.CARRY_DATA}
    take_no_value = {
        *members.SAME_ON_ALL_RANKS, *members.RANKS, "per_rank", "rng", "now", "bytes_sent",
        "elapse", "computing", "barrier", "ibarrier", "recv", "irecv", "recv_any", "split",
        "subgroup", "node", "peers_across_nodes", "windows", "steps", "backend", "differentiable",
    }  # fmt: skip
    public = {name for name in dir(dectool.Communicator) if not name.startswith("_")}
    assert public - differentiable - refused == take_no_value
