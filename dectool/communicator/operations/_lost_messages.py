"""Placeholder of a message that will never come, and the policies of operations for it."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Any, NoReturn, final

from dectool._utils._text import nearest
from dectool.communicator._wait_report import describe_channel
from dectool.communicator.arrays._packing import Message, row
from dectool.communicator.operations._plans import NeighborPlan
from dectool.errors import ArgumentError, ArgumentTypeError, MessageLostError, PeerLostError

POLICIES = ("error", "renormalize", "self")
"""Policies of a neighbor average for a missing neighbor."""


@final
@dataclass(eq=False, repr=False, slots=True)
class Missing:
    """Placeholder of a lost message; reading any attribute of a message raises.

    Args:
        key: Source, destination and channel, with ranks of the whole run.
        reason: Text that follows "rank 3" in errors: "which crashed at t = 2 s".
        peer: Whether the source itself is gone, not only its message.
        told: Time at which the receiver was notified [s].
    """

    key: tuple[int, int, Any]
    reason: str
    told: float
    peer: bool = field(kw_only=True)

    def error(self, *, from_any: bool = False) -> MessageLostError:
        """Return the error that reading it raises; with ``from_any``, that of ``recv_any``."""
        source, dest, channel = self.key
        operation = f"recv_any(tag={channel[-1]})" if from_any else describe_channel(channel)
        text = (
            f"rank {dest}: {operation} received nothing from rank {source}, {self.reason} "
            f"(detected at t = {self.told:.4g} s); "
        )
        kind = PeerLostError if self.peer else MessageLostError
        if from_any:
            return kind(
                f"{text}pass missing='self' to the run to skip it, or catch {kind.__name__}"
            )
        if "neighbor_alltoall" in operation:
            return kind(f"{text}pass the rows to use instead as missing=, or catch {kind.__name__}")
        if "neighbor" in operation or operation == "pair_gossip":
            return kind(
                f"{text}pass missing='self' or 'renormalize', which apply only without a "
                f"compressor, or catch {kind.__name__}"
            )
        if operation.startswith(("allreduce", "barrier", "broadcast")):
            return kind(f"{text}pass missing='self' to continue among the survivors")
        return kind(f"{text}catch {kind.__name__} and continue without it")

    def _raise(self) -> NoReturn:
        raise self.error()

    buffers = layout = sequence = nbytes = property(_raise)


def checked_policy(policy: Any) -> str:
    """Return the policy; raise if it is unknown."""
    if not isinstance(policy, str):
        raise ArgumentTypeError(
            f"missing is a {type(policy).__name__}; expected one of "
            f"{', '.join(map(repr, POLICIES))}"
        )
    if policy not in POLICIES:
        raise ArgumentError(
            f"missing={policy!r} is not a valid policy; {nearest(policy, POLICIES)}"
        )
    return policy


def without(
    weights: Sequence[float], present: Sequence[bool], missing: Sequence[Missing]
) -> tuple[float, ...]:
    """Return the weights of the present terms, rescaled to the sum of all.

    Args:
        weights: Weight of each term, in order.
        present: Whether each term is present.
        missing: The missing terms.

    Raises:
        MessageLostError: The present weights sum to zero.

    Example:
        >>> without((0.25, 0.5, 0.25), (True, True, False), ())
        (0.333..., 0.666...)
    """
    kept = [weight for weight, there in zip(weights, present, strict=True) if there]
    total = sum(kept)
    # Weights of both signs may cancel up to rounding.
    if abs(total) <= 1e-12 * sum(map(abs, kept)):
        raise missing[0].error()
    scale = sum(weights) / total
    return tuple(weight * scale for weight in kept)


def present_terms(
    message: Message, received: Sequence[Any], plan: NeighborPlan, policy: str
) -> tuple[Sequence[Message], NeighborPlan]:
    """Return terms and plan of an average after applying the policy for missing terms.

    Args:
        message: This rank's own value.
        received: A message or a :class:`Missing` from each source.
        plan: Plan of the average.
        policy: "error", "self" (this rank's value replaces missing ones) or "renormalize" (see
            :func:`without`).

    Raises:
        MessageLostError: A term is missing, and the policy is "error".
    """
    missing = [other for other in received if type(other) is Missing]
    if not missing:
        return received, plan
    if policy == "error":
        raise missing[0].error()
    if policy == "self":
        return [message if type(other) is Missing else other for other in received], plan
    there = [type(other) is not Missing for other in received]
    place, terms = plan.place, list(there)
    if place is not None:
        terms.insert(place, True)
    rest = replace(
        plan,
        sources=tuple(itertools.compress(plan.sources, there)),
        weights=without(plan.weights, terms, missing),
        place=None if place is None else sum(there[:place]),
        route=None,
    )
    return list(itertools.compress(received, there)), rest


def present_rows(message: Message, received: Sequence[Any], policy: Any) -> list[Message]:
    """Return the message of each source, with substitutes for missing ones.

    Args:
        message: This rank's own value, the substitute if the policy is "self".
        received: A message or a :class:`Missing` from each source.
        policy: A policy, or buffers with a substitute row for each source.

    Raises:
        MessageLostError: A message is missing, and the policy has no substitute.
    """
    filled = []
    for index, other in enumerate(received):
        if type(other) is not Missing:
            filled.append(other)
        elif isinstance(policy, str):
            if policy != "self":
                raise other.error()
            filled.append(message)
        else:
            rows = tuple(row(buffer, index) for buffer in policy)
            filled.append(Message(rows, message.layout, message.sequence))
    return filled
