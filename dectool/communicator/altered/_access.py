"""Turning the alteration of a communicator's messages on, and bypassing it."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, cast

from dectool.communicator.altered._alteration import Alteration
from dectool.communicator.altered._operations import Altered, AlteredOperations
from dectool.communicator.operations import ByMessages, Operations
from dectool.errors import UnsupportedOperation

if TYPE_CHECKING:
    from dectool.communicator._communicator import Communicator


def alter(comm: Communicator, alteration: Alteration) -> None:
    """Alter all later messages of a new communicator, and of its groups and windows.

    Raises:
        UnsupportedOperation: The communicator runs all ranks at once.
    """
    if not isinstance(comm._operations, ByMessages):
        raise UnsupportedOperation(
            f"channel={alteration.name} needs a backend that runs each rank by itself, but "
            f"{comm.backend!r} runs all at once; use backend='sim'"
        )
    comm._operations = cast(Operations, AlteredOperations(comm._operations, alteration))
    comm._groups.clear()


def unaltered(comm: Communicator) -> Communicator:
    """Return the communicator for collectives whose arrays are not values of the algorithm."""
    ops = _find_altered(comm)
    return comm if ops is None else comm._group(ops.honest)


def as_received(comm: Communicator, x: Any, source: int) -> Any:
    """Return an array that was decoded from bytes of :func:`unaltered`, as it arrives."""
    ops = _find_altered(comm)
    if ops is None:
        return x
    comm._require_single_ranks("a channel on decoded bytes")
    if source == comm.rank:
        return x
    return ops.alteration.of_array(x, ops.honest.world(source), ops.honest.me).copy()


def _find_altered(comm: Communicator) -> Altered | None:
    # A vectorized algorithm has a proxy, which raises for private attributes.
    ops = vars(comm).get("_operations")
    return ops if isinstance(ops, Altered) else None
