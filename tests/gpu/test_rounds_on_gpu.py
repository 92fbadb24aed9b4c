"""Rounds of simulated ranks that share a GPU, against the CPU."""

from __future__ import annotations

import pytest

from tests.problems import shared_gpu


@pytest.mark.parametrize("network", shared_gpu.NETWORKS)
@pytest.mark.parametrize("n", [4, 14])
def test_collectives_have_the_bits_and_the_timeline_of_the_cpu(n, network):
    shared_gpu.check_collectives(n, network)


@pytest.mark.parametrize("host_rank", [0, 2])
def test_a_rank_may_pass_its_value_on_the_host(host_rank):
    shared_gpu.check_mixed_devices(host_rank)


@pytest.mark.parametrize("form", ["pairs", "samples"])
def test_clients_have_the_history_of_the_cpu(form):
    shared_gpu.check_clients(form)


@pytest.mark.parametrize("name", shared_gpu.RECORDS)
def test_records_are_those_of_the_cpu(name):
    shared_gpu.check_records(name)
