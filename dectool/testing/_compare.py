"""Bitwise comparison of programs' results."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np


def to_numpy(x: Any) -> np.ndarray[Any, Any]:
    """Convert any array to a NumPy array of the same dtype (bfloat16 by ml_dtypes)."""
    if hasattr(x, "detach"):
        import torch

        if x.dtype == torch.bfloat16:
            import ml_dtypes

            bits = x.detach().contiguous().view(torch.uint16).numpy()
            return np.asarray(bits.view(ml_dtypes.bfloat16))
        return np.asarray(x.detach().resolve_conj().numpy())
    return np.asarray(x)


def describe_kind(x: Any) -> str:
    """Return the library, dtype and device of an array, which operations preserve."""
    if hasattr(x, "detach"):
        return f"torch {x.dtype} on {x.device.type}"
    return f"numpy {np.asarray(x).dtype}"


def assert_same_bits(got: Any, expected: Any, where: str = "") -> None:
    """Raise unless structure, array library, dtype, shape and bits are equal.

    Signs of zeros count. All NaNs are equal, as IEEE 754 leaves their payload bits open.

    Args:
        got: An array or number, or nested lists, tuples and dicts of them.
        expected: The expected value.
        where: Description of the operation, for the message.

    Raises:
        AssertionError: They differ; the message names the location.
    """
    if isinstance(expected, dict):
        assert isinstance(got, dict), f"{where}: a dict became a {type(got).__name__}"
        assert list(got) == list(expected), f"{where}: keys {list(got)}, not {list(expected)}"
        for key in expected:
            assert_same_bits(got[key], expected[key], f"{where}[{key!r}]")
    elif isinstance(expected, (list, tuple)):
        assert type(got) is type(expected), f"{where}: {type(got)}, not {type(expected)}"
        assert len(got) == len(expected), f"{where}: {len(got)} items, not {len(expected)}"
        for index, (one, other) in enumerate(zip(got, expected, strict=True)):
            assert_same_bits(one, other, f"{where}[{index}]")
    elif expected is None or isinstance(expected, str):
        assert got == expected, f"{where}: {got!r}, not {expected!r}"
    else:
        _assert_same_array(got, expected, where)


def assert_same_on_ranks(got: Sequence[Any], expected: Sequence[Any], where: str) -> None:
    """Raise unless each rank's value has the expected bits; both have one value per rank."""
    n = len(expected)
    assert len(got) == n, f"{where}: values of {len(got)} ranks, not {n}"
    for rank in range(n):
        assert_same_bits(got[rank], expected[rank], f"{where} on rank {rank} of {n}")


def _assert_same_array(got: Any, expected: Any, where: str) -> None:
    kinds = describe_kind(got), describe_kind(expected)
    assert kinds[0] == kinds[1], f"{where}: got {kinds[0]}, not {kinds[1]}"
    shapes = tuple(np.shape(got)), tuple(np.shape(expected))
    assert shapes[0] == shapes[1], f"{where}: got shape {shapes[0]}, not {shapes[1]}"
    if kinds[1].endswith("on meta"):
        return
    if kinds[1].startswith("torch torch.bfloat16"):
        got, expected = got.float(), expected.float()  # exact, and works without ml_dtypes
    one, other = to_numpy(got), to_numpy(expected)
    same = _bits(one) == _bits(other)
    assert same, f"{where}: got {_format(one)}, not {_format(other)}, bit for bit"


def _format(x: np.ndarray[Any, Any]) -> str:
    return np.array2string(x, threshold=20, floatmode="unique", separator=", ")


def _bits(x: np.ndarray[Any, Any]) -> bytes:
    if x.dtype.kind == "c":
        x = np.stack([x.real, x.imag])
    if x.dtype.kind not in "iub":
        nans: Any = np.full_like(x, np.nan)
        x = np.where(np.isnan(x), nans, x)
    return x.tobytes()
