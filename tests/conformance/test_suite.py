"""The conformance suite on each of our backends."""

from __future__ import annotations

import contextlib
import unittest

import pytest

from dectool import sim
from dectool.errors import UnsupportedOperation
from dectool.testing import CHECKS, SIM, STACKED, BackendRunner, Check

SLOW = sim.AlphaBeta(latency=1e-4, bandwidth=1e6)
QUEUED = sim.LogGP(L=1e-4, o=1e-6, g=1e-6, G=1e-7)


def by_name(check: Check) -> str:
    return check.name


@pytest.mark.costly(
    fast=[
        "sim-a_bucket_is_one_message_with_its_gaps",
        "sim-a_program_may_poll_until_a_request_is_complete",
        "sim-a_request_is_not_complete_before_its_peer_has_started",
        "sim-a_value_is_not_received_before_it_is_sent",
        "sim-a_window_keeps_its_topology",
        "sim-accumulates_add_up_and_are_collected_once",
        "sim-additions_change_the_values_themselves",
        "sim-allgather_and_alltoall_move_rows",
        "sim-allreduce_gives_every_rank_the_same_bits",
        "sim-allreduce_reduces_over_all_ranks",
        "sim-an_allreduce_draws_by_its_number",
        "sim-an_error_frees_windows",
        "sim-any_shape_and_memory_order_will_do",
        "sim-arrays_of_a_container_are_compressed_by_themselves",
        "sim-averages_of_integers_and_bools_are_refused",
        "sim-barrier_lets_nobody_pass_before_all_have_come",
        "sim-bools_are_reduced_by_max_and_min",
        "sim-broadcast_hands_out_what_the_root_holds",
        "sim-buckets_give_the_bits_of_single_arrays",
        "sim-bytes_sent_counts_payloads",
        "sim-chance_follows_from_seed_rank_and_purpose",
        "sim-clocks_go_forward_by_what_elapses",
        "sim-compressed_allreduce_averages_blocks_twice_compressed",
        "sim-compressed_broadcast_gives_what_the_root_sent",
        "sim-compressors_take_unusual_views",
        "sim-containers_and_compressed_values_are_written_whole",
        "sim-containers_are_compressed_by_dtype",
        "sim-exchange_sends_to_many_and_receives_from_many",
        "sim-gets_read_the_neighbors_values",
        "sim-groups_do_not_meet_each_others_messages",
        "sim-half_precision_is_rounded_once",
        "sim-hierarchical_neighbor_allreduce_averages_nodes",
        "sim-inputs_are_neither_changed_nor_kept",
        "sim-keys_agree_that_are_equal",
        "sim-libraries_may_differ_between_ranks",
        "sim-many_windows_are_open_at_once",
        "sim-messages_are_matched_by_source_and_tag",
        "sim-messages_may_hold_anything_of_any_shape",
        "sim-messages_of_one_tag_keep_their_order",
        "sim-meta_tensors_carry_shape_and_dtype",
        "sim-mix_reduces_edge_arrays_with_the_weights",
        "sim-neighbor_allgather_returns_the_rows_of_the_in_neighbors",
        "sim-neighbor_allreduce_is_a_row_of_the_product",
        "sim-neighbor_allreduce_takes_the_topology_it_is_told",
        "sim-neighbor_alltoall_sends_each_neighbor_its_own_row",
        "sim-neighbors_are_those_of_a_ring_unless_told",
        "sim-neighbors_receive_what_payloads_stand_for",
        "sim-neighbors_receive_what_their_row_stands_for",
        "sim-node_and_peers_are_rows_and_columns",
        "sim-node_aware_allreduce_sums_within_nodes_first",
        "sim-node_aware_collectives_give_the_results_of_flat_ones",
        "sim-nodes_receive_what_shards_stand_for",
        "sim-non_blocking_forms_return_what_the_blocking_ones_do",
        "sim-one_rank_at_a_time_holds_a_mutex",
        "sim-pair_gossip_averages_two_ranks",
        "sim-partners_trade_payloads",
        "sim-payloads_are_averaged_and_gathered",
        "sim-per_call_weights_replace_the_topology",
        "sim-per_rank_makes_values_that_differ",
        "sim-policies_change_nothing_where_nothing_is_lost",
        "sim-push_sum_keeps_mass_and_finds_the_average",
        "sim-puts_are_seen_by_updates",
        "sim-ranks_know_their_place",
        "sim-ranks_may_fill_a_dict_in_any_order",
        "sim-ranks_out_of_range_are_named",
        "sim-ranks_that_disagree_are_told_so",
        "sim-ranks_that_name_others_may_pass_unusual_views",
        "sim-recv_any_takes_each_unexpected_message_once",
        "sim-reduce_scatter_reduces_row_i_into_rank_i",
        "sim-reductions_without_a_meaning_are_refused",
        "sim-repeated_calls_take_unusual_views",
        "sim-requests_may_be_waited_for_in_any_order",
        "sim-sending_does_not_wait_for_the_receiver",
        "sim-sendrecv_follows_a_permutation",
        "sim-sendrecv_needs_no_partner",
        "sim-sends_that_nobody_expects_are_an_error",
        "sim-slots_start_from_ones_own_value",
        "sim-solve_records_and_stops_as_in_the_simulator",
        "sim-subgroups_match_by_name",
        "sim-unknown_names_offer_the_nearest",
        "sim-versions_and_staleness_count",
        "sim-weights_scale_what_is_put_and_kept",
        "sim-what_is_between_arrays_is_not_compressed",
        "sim-what_is_no_array_is_refused",
        "sim-windows_take_unusual_views",
        "sim-wrong_exchanges_are_refused",
        "sim-wrong_messages_are_refused",
        "sim-wrong_numbers_of_rows_are_refused",
        "sim-wrong_splits_are_refused",
        "sim-wrong_times_and_purposes_are_refused",
        "sim-wrong_topologies_are_refused",
        "sim-wrong_weights_are_named",
        "sim-wrong_windows_are_refused",
    ]
)
@pytest.mark.parametrize("check", CHECKS, ids=by_name)
@pytest.mark.parametrize(
    "runner", [SIM, pytest.param(STACKED, marks=pytest.mark.slow)], ids=["sim", "stacked"]
)
def test_backend_conforms(check: Check, runner: BackendRunner) -> None:
    with contextlib.suppress(unittest.SkipTest):  # the backend has refused, as it must
        check(runner)


@pytest.mark.slow
@pytest.mark.sample
@pytest.mark.parametrize("network", [SLOW, QUEUED], ids=["AlphaBeta", "LogGP"])
@pytest.mark.parametrize("check", [c for c in CHECKS if "all_ranks" not in c.name], ids=by_name)
def test_values_do_not_depend_on_the_network(check: Check, network: sim.NetworkModel) -> None:
    check(BackendRunner("sim", network=network))


@pytest.mark.slow
@pytest.mark.sample(24)
@pytest.mark.parametrize("check", [c for c in CHECKS if "all_ranks" not in c.name], ids=by_name)
def test_stacked_conforms_with_delays(check: Check) -> None:
    with contextlib.suppress(unittest.SkipTest):
        check(BackendRunner("stacked", STACKED.unsupported, network=SLOW))


def test_names_are_told_apart() -> None:
    names = [check.name for check in CHECKS]
    assert len(set(names)) == len(names) > 35
    assert all(check.__doc__ for check in CHECKS)


def test_what_is_unsupported_must_be_refused() -> None:
    split = next(check for check in CHECKS if check.name.startswith("split"))
    with pytest.raises(unittest.SkipTest, match="split: the program branches"):
        split(STACKED)
    with pytest.raises(AssertionError, match="take the names off the list"):
        split(BackendRunner("sim", unsupported=["split"]))
    with pytest.raises(UnsupportedOperation):
        split(BackendRunner("stacked"))
