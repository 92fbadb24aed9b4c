"""The only module that unpickles. Unpickling runs code, so each caller names its channel.

Nothing from another channel may get here: no file that a user names, and no value from a port that
does not authenticate, such as that of a ``TCPStore``. The linter (rules S301 and S302) and
``tests/package/test_unpickling.py`` keep other modules from unpickling.
"""

from __future__ import annotations

import io
import pickle
from collections.abc import Iterable
from typing import IO, TYPE_CHECKING, Any, Literal

from dectool._utils._optional import require

if TYPE_CHECKING:
    from collections.abc import Buffer

Channel = Literal["this process", "parent or child", "communicator", "script store", "executor"]
"""Why only the user's own processes can have written the data.

- ``"this process"``: it has pickled them itself; if they come back from a file, a hash shows that.
- ``"parent or child"``: an inherited pipe, socket pair or file, or the streams of ``mpiexec``.
- ``"communicator"``: a message of a rank. The elastic backend admits ranks by its token, and MPI by
  its launcher.
- ``"script store"``: a private directory in the simulator, signed values on the elastic backend,
  and a server that demands a secret on MPI.
- ``"executor"``: the user's executor, which unpickles the call itself.
"""


def unpickle(data: Buffer, channel: Channel, buffers: Iterable[Any] = ()) -> Any:
    """Return the object in some bytes; ``buffers`` are the arrays that were pickled out of band."""
    return pickle.loads(data, buffers=buffers)


def unpickle_result(data: Buffer, channel: Channel, buffers: Iterable[Any] = ()) -> Any:
    """Return what another process sends back, and leave the classes of this one as they are.

    A class of a script travels by value. cloudpickle would replace the methods of the original by
    those of the copy, which have their own copies of the script's global variables.
    ``buffers`` are the arrays that were pickled out of band.
    """
    return _ResultUnpickler(io.BytesIO(data), buffers=buffers).load()


class _ResultUnpickler(pickle.Unpickler):
    def find_class(self, module: str, name: str) -> Any:
        found = super().find_class(module, name)
        if module.startswith("cloudpickle") and name == "_class_setstate":
            return lambda kind, state: kind if _is_defined(kind, state[0]) else found(kind, state)
        return found


def _is_defined(kind: type, members: dict[str, Any]) -> bool:
    """Return whether a class has its members; cloudpickle creates a new one without them."""
    own = (name for name in members if callable(members[name]) or not name.startswith("_"))
    return any(name in vars(kind) for name in own)


def create_unpickler(file: IO[bytes], channel: Channel) -> pickle.Unpickler:
    """Return an unpickler of the objects in a file."""
    return pickle.Unpickler(file)


def unpickle_tensors(data: bytes, channel: Channel, device: str | None = "cpu") -> Any:
    """Return the object that ``torch.save`` has written; ``device=None`` keeps its tensors' own."""
    torch = require("torch", extra="torch", purpose="a broadcast of objects")
    return torch.load(io.BytesIO(data), map_location=device, weights_only=False)
