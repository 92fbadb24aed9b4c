"""Planted errors of a backend, one for each check of the conformance suite."""

from __future__ import annotations

import builtins
import dataclasses
import importlib
from typing import Any

import numpy as np

from dectool import topology
from dectool.communicator import ByMessages, Communicator, Request, _communicator
from dectool.communicator.arrays import _arrays, _layout, _packing as _message, _tree
from dectool.communicator.operations import (
    _by_messages,
    _coded_collectives,
    _collectives,
    _group,
    _hierarchical,
    _node_rounds,
    _plans,
    _rounds,
    _types,
)
from dectool.communicator.windows._window import Window
from dectool.sim import AlphaBeta
from dectool.sim._engine import Engine
from dectool.sim._operations import SimOperations
from tests.conformance.arithmetic_mutations import (
    ARITHMETIC,
    backwards,
    from_the_first_term,
    rounded_before_it_is_divided,
)
from tests.conformance.compressed_mutations import COMPRESSED_MUTATIONS
from tests.conformance.fused_mutations import FUSED_MUTATIONS
from tests.conformance.planting import Mutation, Patch, instead, last_first, replace
from tests.conformance.window_mutations import WINDOW_MUTATIONS

run_module = importlib.import_module("dectool._runtime._run")


def deaf_to_topology(original: Any) -> Any:
    return lambda self, topology, *weights: original(self, None, *weights)


def without_the_first_record(original: Any) -> Any:
    return lambda self, task, step, value: step and original(self, task, step, value)


def newest_first(patch: Patch) -> None:
    """Hold messages back until the rank receives, then send the last one first."""
    held: dict[int, list[Any]] = {}
    isend, irecv = Communicator.isend, Communicator.irecv

    def mutant_isend(self: Any, x: Any, dest: int, tag: int = 0) -> Any:
        held.setdefault(self.rank, []).append((x, dest, tag))
        return Request(self, (), lambda messages: None)

    def mutant_irecv(self: Any, source: int, tag: int = 0) -> Any:
        for message in reversed(held.pop(self.rank, [])):
            isend(self, *message)
        return irecv(self, source, tag)

    patch.setattr(Communicator, "isend", mutant_isend)
    patch.setattr(Communicator, "irecv", mutant_irecv)


class Oldest:
    """A request that gives the result of the oldest one that nobody has waited for."""

    def __init__(self, queue: list[Any]) -> None:
        self.queue = queue

    def wait(self) -> Any:
        return self.queue.pop(0).wait()


def in_the_order_of_waiting(original: Any) -> Any:
    queues: dict[int, list[Any]] = {}

    def mutant(self: Any, *args: Any, **named: Any) -> Any:
        queue = queues.setdefault(self.rank, [])
        queue.append(original(self, *args, **named))
        return Oldest(queue)

    return mutant


def no_last_round(original: Any) -> Any:
    def mutant(rank: Any, size: int, cuts: Any) -> Any:
        return list(original(rank, size, cuts))[:-1]

    return mutant


def shortened(algorithm: str) -> Mutation:
    """Lose the messages of the last round of an all-reduce algorithm."""
    rounds = no_last_round(_rounds.ALLREDUCE[algorithm])
    return lambda patch: patch.setitem(_rounds.ALLREDUCE, algorithm, rounds)


def without_tag(channel: Any) -> Any:
    return (*channel[:-1], 0) if len(channel) > 1 and channel[-2] == "message" else channel


def blocking_send(original: Any) -> Any:
    def mutant(self: Any, x: Any, dest: int, tag: int = 0) -> Any:
        request = original(self, x, dest, tag)
        self.recv(dest, tag="acknowledged")
        return request

    return mutant


def copied(original: Any) -> Any:
    return lambda self: np.array(original(self)) if original(self) is not None else None


def in_memory_order(original: Any) -> Any:
    def mutant(x: Any, library: str, lead: int) -> Any:
        return original(np.ravel(x, "K").reshape(x.shape), library, lead)

    return mutant


def strict_from_the_third_call(original: Any) -> Any:
    """Take any array twice, and then only those that are one piece of memory."""
    calls: dict[int, int] = {}

    def mutant(self: Any, x: Any, *args: Any, **named: Any) -> Any:
        calls[id(self)] = calls.get(id(self), 0) + 1
        if calls[id(self)] > 2 and isinstance(x, np.ndarray):
            memoryview(x).cast("B")
        return original(self, x, *args, **named)

    return mutant


def tuples(original: Any) -> Any:
    def mutant(structure: Any, pieces: Any) -> Any:
        value = original(structure, pieces)
        return tuple(value) if isinstance(value, tuple) else value

    return mutant


def lax(name: str) -> Mutation:
    """Take a check of arguments out."""

    def plant(patch: Patch) -> None:
        for owner in (_communicator, _plans):
            if name in vars(owner):
                patch.setattr(owner, name, lambda value, *rest, **named: value)

    return plant


def vague(original: Any) -> Any:
    return lambda *args: ""


def scaled_by_nothing(original: Any) -> Any:
    return lambda message, factor: message


def first_row(original: Any) -> Any:
    return lambda buffer, index: original(buffer, 0)


def swap_weights(original: Any) -> Any:
    return lambda self, peer, mine, theirs: original(self, peer, theirs, mine)


def without_weights(original: Any) -> Any:
    def tolerating(self: Any, plan: Any, missing: Any) -> Any:
        plan = original(self, plan, missing)
        return dataclasses.replace(plan, weights=tuple(0.0 for _ in plan.weights))

    return tolerating


def without_own(original: Any) -> Any:
    return lambda self, buffers, layout, plan, mine: original(self, buffers, layout, plan, None)


def reversed_parts(original: Any) -> Any:
    return lambda parts, weights, layout: original(parts[::-1], weights, layout)


def minimum_for_maximum(original: Any) -> Any:
    return lambda op, left, right, dtype: original("min" if op == "max" else op, left, right, dtype)


def always_own_first(original: Any) -> Any:
    return lambda data, step, got, dtype, op, first: original(data, step, got, dtype, op, False)


def reversed_messages(original: Any) -> Any:
    return lambda self, *args: original(self, *args)[::-1]


def from_rank_zero(original: Any) -> Any:
    return lambda self, buffers, layout, root: original(self, buffers, layout, 0)


def there_and_back(original: Any) -> Any:
    return lambda self, x, dest, source, tag=0: original(self, x, source, dest, tag)


def wrapped_round(original: Any) -> Any:
    return lambda self, x, dest, source, tag=0: original(
        self, x, dest % self.size, source % self.size, tag
    )


def untagged(original: Any) -> Any:
    return lambda self, *args: original(self, *args[:-1], without_tag(args[-1]))


def tagless(patch: Patch) -> None:
    for name in ("post", "expect"):
        replace(SimOperations, name, untagged)(patch)


def flattened(original: Any) -> Any:
    return lambda message: message.buffers[0]


def sources_mixed_up(original: Any) -> Any:
    def mutant(self: Any, sends: Any, sources: Any, tag: int = 0) -> Any:
        received = original(self, sends, sources, tag)
        return dict(zip(received, reversed(list(received.values())), strict=True))

    return mutant


def one_context(original: Any) -> Any:
    return lambda self, members, context: original(self, members, ("group",))


def without_key(original: Any) -> Any:
    return lambda self, color, key=0: original(self, color, 0)


def half_the_time(original: Any) -> Any:
    return lambda self, task, seconds, kind: original(self, task, seconds / 2, kind)


def at_once(original: Any) -> Any:
    return lambda self, *args: (original(self, *args)[0], 0.0)


def same_for_all(original: Any) -> Any:
    return lambda seed, rank, purpose: original(seed, 0, purpose)


def uncopied(*owners: Any) -> Mutation:
    def plant(patch: Patch) -> None:
        for owner in owners:
            patch.setattr(owner, "own", lambda buffers: buffers)

    return plant


def as_float(original: Any) -> Any:
    def mutant(buffer: Any, leaf: Any, lead_shape: Any = ()) -> Any:
        return original(buffer, leaf._replace(dtype="float32"), lead_shape)

    return mutant


def in_order_given(patch: Patch) -> None:
    patch.setattr(
        _tree,
        "sorted",
        lambda items, key=None: list(items) if key is repr else builtins.sorted(items, key=key),
        raising=False,
    )


MUTATIONS: dict[str, list[Mutation]] = {
    "neighbor_allreduce_is_a_row_of_the_product": [*ARITHMETIC.values()],
    "neighbors_are_those_of_a_ring_unless_told": [
        replace(_communicator, "default_topology", lambda _: topology.complete)
    ],
    "neighbor_allreduce_takes_the_topology_it_is_told": [
        replace(Communicator, "_plan", deaf_to_topology)
    ],
    "per_call_weights_replace_the_topology": [
        replace(_group, "_scale_message", scaled_by_nothing),
        replace(_message, "weighted_sum", backwards),
    ],
    "neighbor_allgather_returns_the_rows_of_the_in_neighbors": [
        replace(_by_messages, "stack", last_first)
    ],
    "neighbor_alltoall_sends_each_neighbor_its_own_row": [replace(_by_messages, "row", first_row)],
    "mix_reduces_edge_arrays_with_the_weights": [
        replace(ByMessages, "mix", without_own),
        replace(_message, "weighted_sum", backwards),
    ],
    "laplacian_sums_the_rounded_differences": [replace(_message, "weighted_sum", backwards)],
    "pair_gossip_averages_two_ranks": [
        replace(ByMessages, "pair_plan", swap_weights),
        replace(_message, "weighted_sum", from_the_first_term),
    ],
    "hierarchical_neighbor_allreduce_averages_nodes": [
        replace(_hierarchical, "reduce_parts", reversed_parts)
    ],
    "policies_change_nothing_where_nothing_is_lost": [
        replace(ByMessages, "tolerating", without_weights),
        instead(_communicator, "checked_policy", lambda policy: policy),
        instead(Communicator, "restarts", 1),
        instead(ByMessages, "enter", lambda self, step: step + 1),
    ],
    "non_blocking_forms_return_what_the_blocking_ones_do": [
        replace(Request, "wait", copied),
        instead(Request, "test", lambda self: False),
    ],
    "requests_may_be_waited_for_in_any_order": [
        replace(Communicator, "ineighbor_allreduce", in_the_order_of_waiting)
    ],
    "a_program_may_poll_until_a_request_is_complete": [
        instead(Request, "test", lambda self: False)
    ],
    "a_request_is_not_complete_before_its_peer_has_started": [
        instead(Request, "test", lambda self: True)
    ],
    "allreduce_reduces_over_all_ranks": [
        replace(_collectives, "combine", minimum_for_maximum),
        instead(_collectives, "divide", lambda buffer, count, dtype: buffer),
        *(shortened(name) for name in _rounds.ALLREDUCE),
    ],
    "allreduce_gives_every_rank_the_same_bits": [replace(_collectives, "place", always_own_first)],
    "half_precision_is_rounded_once": [
        instead(_collectives, "sum_dtypes", lambda dtypes, op: tuple(dtypes)),
        replace(_coded_collectives, "reduce_block", rounded_before_it_is_divided),
    ],
    "node_aware_collectives_give_the_results_of_flat_ones": [
        instead(_collectives, "_take_rows", lambda buffer, rows: buffer),
        instead(_node_rounds.Grid, "_in_cells", lambda *args: iter(())),
    ],
    "node_aware_allreduce_sums_within_nodes_first": [
        instead(_coded_collectives, "_node_mean", lambda total, *args: total),
        replace(
            _collectives,
            "_select_algorithm",
            lambda original: lambda *args: original(*args[:4], False),
        ),
    ],
    "bools_are_reduced_by_max_and_min": [replace(_collectives, "combine", minimum_for_maximum)],
    "reduce_scatter_reduces_row_i_into_rank_i": [
        replace(ByMessages, "trade_rows", reversed_messages)
    ],
    "allgather_and_alltoall_move_rows": [replace(_by_messages, "stack", last_first)],
    "broadcast_hands_out_what_the_root_holds": [replace(ByMessages, "broadcast", from_rank_zero)],
    "barrier_lets_nobody_pass_before_all_have_come": [
        instead(Communicator, "barrier", lambda self: None),
        replace(AlphaBeta, "transfer", at_once),
    ],
    "sendrecv_follows_a_permutation": [replace(Communicator, "isendrecv", there_and_back)],
    "sendrecv_needs_no_partner": [replace(Communicator, "isendrecv", wrapped_round)],
    "messages_are_matched_by_source_and_tag": [tagless],
    "messages_of_one_tag_keep_their_order": [newest_first],
    "recv_any_takes_each_unexpected_message_once": [
        instead(
            _communicator, "check_timeout", lambda timeout: 0.0 if timeout is not None else np.inf
        )
    ],
    "messages_may_hold_anything_of_any_shape": [replace(_communicator, "_content", flattened)],
    "exchange_sends_to_many_and_receives_from_many": [
        replace(Communicator, "exchange", sources_mixed_up)
    ],
    "sending_does_not_wait_for_the_receiver": [replace(Communicator, "isend", blocking_send)],
    "ranks_know_their_place": [
        instead(Communicator, "node_rank", property(lambda self: self.rank % self.local_size))
    ],
    "subgroups_match_by_name": [replace(SimOperations, "subgroup", one_context)],
    "split_makes_groups_by_color_and_key": [replace(Communicator, "split", without_key)],
    "groups_do_not_meet_each_others_messages": [replace(SimOperations, "subgroup", one_context)],
    "node_and_peers_are_rows_and_columns": [
        instead(Communicator, "node", Communicator.peers_across_nodes)
    ],
    "clocks_go_forward_by_what_elapses": [replace(Engine, "elapse", half_the_time)],
    "a_value_is_not_received_before_it_is_sent": [replace(AlphaBeta, "transfer", at_once)],
    "chance_follows_from_seed_rank_and_purpose": [replace(_types, "generator", same_for_all)],
    "per_rank_makes_values_that_differ": [
        instead(Communicator, "per_rank", lambda self, function: function(0))
    ],
    "containers_come_out_as_they_went_in": [replace(_tree, "unflatten", tuples)],
    "ranks_may_fill_a_dict_in_any_order": [in_order_given],
    "any_shape_and_memory_order_will_do": [replace(_arrays, "_open_numpy", in_memory_order)],
    "repeated_calls_take_unusual_views": [
        replace(_arrays, "_open_numpy", in_memory_order),
        replace(Communicator, "neighbor_allreduce", strict_from_the_third_call),
        replace(Communicator, "allgather", strict_from_the_third_call),
    ],
    "compressors_take_unusual_views": [replace(_arrays, "_open_numpy", in_memory_order)],
    "ranks_that_name_others_may_pass_unusual_views": [
        replace(_arrays, "_open_numpy", in_memory_order),
        replace(Communicator, "neighbor_alltoall", strict_from_the_third_call),
    ],
    "windows_take_unusual_views": [
        replace(_arrays, "_open_numpy", in_memory_order),
        replace(Window, "put", strict_from_the_third_call),
    ],
    "inputs_are_neither_changed_nor_kept": [
        uncopied(_communicator),
        uncopied(_by_messages),
    ],
    "meta_tensors_carry_shape_and_dtype": [replace(_message, "close_array", as_float)],
    "libraries_may_differ_between_ranks": [instead(_layout, "is_meta", lambda leaf: leaf.origin)],
    "averages_of_integers_and_bools_are_refused": [
        instead(_message.Layout, "require_averageable", lambda self, operation: None)
    ],
    "what_is_no_array_is_refused": [instead(_arrays, "_NUMPY_KINDS", frozenset("fciubUV"))],
    "unknown_names_offer_the_nearest": [replace(_collectives, "nearest", vague)],
    "reductions_without_a_meaning_are_refused": [
        instead(_communicator, "check_operator", lambda op, layout: None)
    ],
    "ranks_out_of_range_are_named": [lax("check_peer")],
    "wrong_weights_are_named": [instead(_plans, "check_weight", lambda value, name: value)],
    "sends_that_nobody_expects_are_an_error": [
        instead(run_module, "_check_received", lambda unreceived: None)
    ],
    "wrong_topologies_are_refused": [lax("check_topology_size")],
    "wrong_numbers_of_rows_are_refused": [
        instead(ByMessages, "check_rows", lambda self, *args: None),
        instead(_communicator, "same_layout", lambda mine, other, who: None),
    ],
    "wrong_times_and_purposes_are_refused": [lax("check_elapsed")],
    "wrong_messages_are_refused": [lax("check_peer")],
    "wrong_exchanges_are_refused": [lax("check_peer")],
    "wrong_splits_are_refused": [lax("check_int")],
    "ranks_that_disagree_are_told_so": [
        instead(_group, "same_layout", lambda mine, other, who: None),
    ],
    "solve_records_and_stops_as_in_the_simulator": [
        instead(Engine, "observe", lambda *args: None),
        replace(Engine, "observe", without_the_first_record),
    ],
    **COMPRESSED_MUTATIONS,
    **FUSED_MUTATIONS,
    **WINDOW_MUTATIONS,
}
"""Mistakes that each check must find when it runs on the simulator."""
