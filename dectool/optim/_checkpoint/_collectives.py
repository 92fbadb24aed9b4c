"""Small collectives for bookkeeping: gathering JSON values, and failing on all ranks or none."""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np

from dectool import errors
from dectool._io._lookup import UnreadableError
from dectool.communicator import Communicator

_FORWARDED = (errors.ArgumentError, errors.ArgumentTypeError, errors.UnsupportedOperation)
_OS_ERRORS: dict[str, type[OSError]] = {"UnreadableError": UnreadableError, "OSError": OSError}


class LiveRanks(NamedTuple):
    """The live ranks of a run.

    Attributes:
        comm: A communicator of these ranks.
        ranks: Their ranks in the whole run, ascending.
    """

    comm: Communicator
    ranks: Sequence[int]

    @property
    def rank(self) -> int:
        """The caller's rank in the whole run."""
        return self.ranks[int(self.comm.rank)]

    def gather(self, value: Any) -> dict[int, Any]:
        """Return every rank's JSON value, by rank."""
        text = json.dumps(value).encode()
        # An all-gather needs equal sizes, and JSON ignores trailing spaces.
        padded = text.ljust(int(self.comm.allreduce(len(text), "max")))
        rows = self.comm.allgather(np.frombuffer(padded, np.uint8))
        return {rank: json.loads(bytes(row)) for rank, row in zip(self.ranks, rows, strict=True)}

    def broadcast(self, value: Any) -> Any:
        """Return the lowest rank's JSON value."""
        text = json.dumps(value).encode()
        size = int(self.comm.broadcast(np.array(len(text))))
        # The other ranks cut or pad their own text only to pass a buffer of the right size.
        return json.loads(
            bytes(self.comm.broadcast(np.frombuffer(text[:size].ljust(size), np.uint8)))
        )

    def run(self, action: Callable[[], Any]) -> dict[int, Any]:
        """Gather the results of a local action; if it raises on any rank, raise on all.

        The other ranks raise ``OSError`` for an ``OSError``, the same class for a usage error, and
        ``DataError`` otherwise, so one ``except`` clause keeps the ranks in step.
        """
        try:
            result = action()
        except Exception as error:
            kinds = (name for name, base in _OS_ERRORS.items() if isinstance(error, base))
            kind = next(kinds, type(error).__name__)
            # The other ranks wait in the gather below, so report the failure before raising.
            self.gather((None, (kind, getattr(error, "errno", None), str(error))))
            raise
        outcomes = self.gather((result, None))  # each rank reports a result and a failure
        for rank, (_, failure) in outcomes.items():
            if failure is not None:
                kind, code, text = failure
                message = f"rank {rank} raised {kind}: {text}"
                if os_error := _OS_ERRORS.get(kind):
                    raise os_error(message) if code is None else os_error(code, message)
                forwarded = {error_type.__name__: error_type for error_type in _FORWARDED}
                raise forwarded.get(kind, errors.DataError)(message)
        return {rank: value for rank, (value, _) in outcomes.items()}
