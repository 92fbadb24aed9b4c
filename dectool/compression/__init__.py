"""Compressors, which encode arrays as payloads with exact byte counts.

A :class:`Compressor` is a frozen dataclass of parameters; ``compress(x, rng)`` returns a
:class:`Payload`, whose bytes are sent, and ``decompress(payload)`` restores the array. :func:`get`
creates a compressor from a specification string such as ``"topk:0.01"``. Every compressor imported
here is registered with it.
"""

from inspect import isabstract

from dectool.compression._blocktopk import BlockTopK
from dectool.compression._cast import Cast
from dectool.compression._compressor import Compressor, Payload
from dectool.compression._difference import EF21, Difference
from dectool.compression._feedback import ErrorFeedback
from dectool.compression._identity import Identity
from dectool.compression._lowrank import LowRank
from dectool.compression._minmax8 import MinMax8
from dectool.compression._moniqua import Moniqua
from dectool.compression._natural import Natural
from dectool.compression._pertensor import PerTensor
from dectool.compression._qsgd import QSGD
from dectool.compression._random_source import RandomSource
from dectool.compression._randomk import RandomK
from dectool.compression._registry import COMPRESSORS, get
from dectool.compression._sign import ScaledSign
from dectool.compression._sparsifier import Compose, Sparsifier
from dectool.compression._stateful import Memory, StatefulCompressor, Stateless
from dectool.compression._topk import Threshold, TopK
from dectool.compression._twobit import TwoBit
from dectool.compression._warm_start import WarmStart

COMPRESSORS.update(
    {
        kind.word or kind.__name__.lower(): kind
        for kind in list(globals().values())
        if isinstance(kind, type)
        and issubclass(kind, (Compressor, StatefulCompressor))
        and kind.word is not None
        and not isabstract(kind)
    }
)

__all__ = [
    "COMPRESSORS",
    "EF21",
    "QSGD",
    "BlockTopK",
    "Cast",
    "Compose",
    "Compressor",
    "Difference",
    "ErrorFeedback",
    "Identity",
    "LowRank",
    "Memory",
    "MinMax8",
    "Moniqua",
    "Natural",
    "Payload",
    "PerTensor",
    "RandomK",
    "RandomSource",
    "ScaledSign",
    "Sparsifier",
    "StatefulCompressor",
    "Stateless",
    "Threshold",
    "TopK",
    "TwoBit",
    "WarmStart",
    "get",
]
