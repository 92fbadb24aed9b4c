"""The driver's end of the standard streams of ``mpiexec``.

Jobs are written to its standard input, and packets are read from its standard error. This needs no
shared directory and no port, and works the same for local and remote ranks. Standard output is
unsuitable because Open MPI connects it to a terminal, which splits packets.

Flow control is credit-based: rank 0 acknowledges what it has read, and the driver never sends more
than its free buffer space. MPICH's launcher fails if its reader is slow, and Open MPI's hangs if a
second chunk is in flight to another host.
"""

from __future__ import annotations

import os
from typing import NamedTuple

from dectool.backends.mpi.job._pipes import (
    CHUNK,
    ERR,
    OUT,
    STACK,
    FrameParser,
    PacketParser,
    encode_frame,
    ready,
    widen,
    write_some,
)
from dectool.backends.mpi.job._prefixed_output import OutputPrinter

_BUFFER_BYTES = 1 << 20


class RankFrame(NamedTuple):
    """A frame from a rank or its guard."""

    kind: str
    rank: int
    content: bytes


class FrameStreams:
    """Sends frames to rank 0 and receives those of all ranks, without blocking.

    Ranks can therefore print while a job is being sent.

    Args:
        jobs: Standard input of ``mpiexec``.
        output: Its standard error.
    """

    def __init__(self, jobs: int, output: int) -> None:
        """Wrap the driver's two pipes to ``mpiexec``, which carry control messages (frames)."""
        self._jobs = jobs
        self._output = output
        self._outgoing = bytearray()  # frames for rank 0 that are not yet written
        self._credit = 0  # bytes for which rank 0 has announced buffer space
        self._is_open = True  # false once `output` is at EOF
        self._packets = PacketParser()  # splits `output` by rank and stream
        self._taken_bytes = 0  # how much of the launcher's own text was handed out
        self._frames: dict[tuple[int, int], FrameParser] = {}  # by rank and stream
        self._printer = OutputPrinter()
        self.stacks: dict[int, bytes] = {}  # the stack trace that each rank has dumped
        for pipe in (jobs, output):
            os.set_blocking(pipe, False)
        widen(output)  # a larger pipe blocks the ranks less often

    @property
    def launcher_text(self) -> str:
        """The text that ``mpiexec`` and its helpers wrote between the packets."""
        return self._packets.other.decode(errors="replace")

    def take_launcher_text(self) -> bytes:
        """Return the part of :attr:`launcher_text` that was not returned before."""
        before = self._taken_bytes
        self._taken_bytes = len(self._packets.other)
        return bytes(self._packets.other[before:])

    def send(self, kind: str, content: bytes = b"") -> None:
        """Queue a frame for rank 0; :meth:`pump` sends it."""
        self._outgoing += encode_frame(kind, content)

    def allow(self, more: int) -> None:
        """Add ``more`` bytes of send credit, for which rank 0 has buffer space."""
        self._credit += more

    def pump(self, seconds: float, *, show: bool = True) -> list[RankFrame] | None:
        """Send and receive without blocking; print the output of ranks.

        Args:
            seconds: Maximum time to wait for a pipe to become ready [s].
            show: Whether to print the output.

        Returns:
            The frames of ranks and guards, or ``None`` if nothing was received.
        """
        # `_credit` is the number of bytes that may be sent before the next acknowledgment.
        may_send = self._outgoing and self._credit
        read, written = ready(
            [self._output] if self._is_open else [], [self._jobs] if may_send else [], seconds
        )
        if written:
            self._write()
        if not read:
            return None
        data = os.read(self._output, _BUFFER_BYTES)
        # An empty read is EOF: mpiexec has closed its standard error.
        self._is_open = bool(data)
        messages: list[RankFrame] = []
        printed: dict[tuple[int, int], bytes] = {}
        for rank, stream, content in self._packets.feed(data):
            if stream in (OUT, ERR):
                printed[rank, stream] = printed.get((rank, stream), b"") + content
            elif stream == STACK:
                self.stacks[rank] = self.stacks.get(rank, b"") + content
            else:
                # A control message (frame) may span packets, so each stream keeps its own parser.
                frames = self._frames.setdefault((rank, stream), FrameParser())
                messages += [RankFrame(f.kind, rank, f.content) for f in frames.feed(content)]
        if show:
            for label, text in printed.items():
                self._printer.show(label, text)
        return messages if data else None

    def _write(self) -> None:
        """Write as much of the queued frames as the credit and the pipe allow.

        The credit is the number of bytes for which rank 0 has announced buffer space.
        """
        piece = self._outgoing[: min(self._credit, CHUNK)]
        size = len(piece)
        try:
            write_some(self._jobs, piece)
        except BrokenPipeError:
            # mpiexec has ended, which the caller of pump notices.
            self._outgoing.clear()
            return
        # `write_some` has removed the written bytes from `piece`.
        self._credit -= size - len(piece)
        del self._outgoing[: size - len(piece)]

    def flush(self) -> None:
        """Print unfinished lines."""
        self._printer.flush()
