"""Opening a one-sided window: neighbors exchange the addresses of their parts."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np

from dectool.communicator.arrays._arrays import Leaf
from dectool.communicator.arrays._devices import SUMMED, resident_with
from dectool.communicator.arrays._digest import digest
from dectool.communicator.arrays._packing import Buffer, Layout, Message, own
from dectool.communicator.compressed._encode import check_compressor, encode
from dectool.communicator.operations import Missing, Operations
from dectool.communicator.windows._cells import Opening, Store, whole
from dectool.communicator.windows._window import Window, pack_value
from dectool.errors import ArgumentError, ContractError, PeerLostError
from dectool.topology import Topology

if TYPE_CHECKING:
    from dectool.communicator._communicator import Communicator
    from dectool.compression import Compressor

_TEXT = 160
_GREETING = Layout((Leaf("numpy", "uint8", (256,)),), None)


def open_window(
    comm: Communicator,
    x: Any,
    name: str,
    topology: Topology,
    *,
    push_sum: bool = False,
    zero_init: bool | None = None,
    compressor: Compressor | None = None,
    codec: Compressor | None = None,
    mean_of: Layout | None = None,
) -> Window:
    """Create this rank's part of a window and connect it; see ``Communicator.window``.

    Unlike ``compressor``, ``codec`` compresses only the writes whose sender keeps the error, which
    conserves sums. With ``mean_of``, ``x`` is a message with one shard of a value of that layout.
    """
    ops = comm._operations
    if push_sum and (compressor is not None or zero_init is False):
        what = "zero_init=False" if compressor is None else f"compressor={compressor!r}"
        raise ArgumentError(
            f"window {name!r}: push_sum=True with {what} would not conserve mass; omit it"
        )
    resident = SUMMED if compressor is None else resident_with(compressor)
    buffers, layout = pack_value(ops, x, resident)
    layout.require_averageable(f"window {name!r}")
    sources = topology.in_neighbors(ops.rank) if mean_of is None else range(ops.size)
    decode = decoder(ops, buffers, layout, compressor or codec, name)
    opening = Opening(
        name=name + comm._window_suffix,
        buffers=own(whole(buffers)),
        layout=layout,
        sources=tuple(sources),
        destinations=tuple(topology.out_neighbors(ops.rank)),
        zero=push_sum if zero_init is None else bool(zero_init),
        push_sum=push_sum,
        decode=decode if codec is None else partial(_decode_if_bytes, decode),
        has_means=mean_of is not None,
    )
    store = ops.open_window(opening)
    window = Window(comm, name, store, topology, push_sum=push_sum, compressor=compressor)
    window._codec = codec
    on_window = comm._exchanges.on_window
    try:
        options = (bool(push_sum), opening.zero, getattr(compressor or codec, "name", None))
        if not store.reconnect():
            greet(
                ops,
                store,
                opening._replace(layout=mean_of or layout),
                options,
                is_counted=on_window is None,
            )
    except BaseException:
        store.close()
        raise
    if on_window is not None:
        on_window(window, x)
    return window


def decoder(
    ops: Operations,
    buffers: tuple[Buffer, ...],
    layout: Layout,
    compressor: Compressor | None,
    name: str,
) -> Any:
    """Return the function that extracts the buffers of a message, decompressed if necessary.

    Raises:
        ArgumentError: The compressor needs a reference vector, which only the sender has.
    """
    if compressor is None:
        return lambda message: message.buffers
    checked = check_compressor(compressor, f"window {name!r}")
    if checked.needs_reference:
        raise ArgumentError(
            f"window {name!r}: {checked.name} needs a reference vector known to both ranks, which "
            "a window slot does not have; use another compressor"
        )
    like = encode(buffers, layout, checked, ops.clock.rng("compression", 0), (), "window")
    return lambda message: like.received(message.buffers, ())


def _decode_if_bytes(
    decode: Callable[[Message], tuple[Buffer, ...]], message: Message
) -> tuple[Buffer, ...]:
    """Return the buffers of a message that may be compressed; no compressor takes 8-bit floats."""
    is_compressed = all(buffer.itemsize == 1 for buffer in message.buffers)
    return decode(message) if is_compressed else tuple(message.buffers)


def greet(
    ops: Operations, store: Store, opening: Opening, options: tuple[Any, ...], *, is_counted: bool
) -> None:
    """Exchange addresses with all neighbors; check that all agree on arrays and options.

    Raises:
        ContractError: A neighbor opens the window with other arrays or options.
        PeerLostError: A neighbor is absent, and the policy for missing messages is "error".
    """
    mine = digest((opening.layout.signature, options))
    text = f"{opening.layout}, push_sum={options[0]}, zero_init={options[1]}"
    if options[2] is not None:
        text += f", compressor={options[2]}"
    words = text.encode()[:_TEXT]
    invitation = store.invitation
    told = mine + bytes([len(invitation)]) + invitation.ljust(64, b"\0") + words
    data = np.zeros(256, np.uint8)
    data[: len(told)] = np.frombuffer(told, np.uint8)
    channel = (*ops.context, "window", opening.name)
    peers = sorted({*opening.sources, *opening.destinations} - {ops.rank})
    for peer in peers:
        ops.post(Message((data,), _GREETING), peer, channel)
        if not is_counted:
            ops.clock._discount(data.nbytes)
    found = ops.wait([ops.expect(peer, channel) for peer in peers])
    invitations = {}
    for peer, message in zip(peers, found, strict=True):
        if isinstance(message, Missing) and message.peer:
            if ops.missing != "error":
                continue  # it connects when it is back
            raise PeerLostError(
                f"rank {ops.rank} cannot open window {opening.name!r} with rank {peer}, "
                f"{message.reason}. To open it without that neighbor, pass missing='self'"
            )
        heard = message.buffers[0].tobytes()
        if heard[:16] != mine:
            theirs = heard[81:].rstrip(b"\0").decode(errors="replace")
            raise ContractError(
                f"window({opening.name!r}): ranks {ops.rank} and {peer} opened it with different "
                f"arguments: {text} and {theirs}; neighbors must pass the same shapes, dtypes and "
                "options"
            )
        invitations[peer] = heard[17 : 17 + heard[16]]
    store.connect(invitations)
