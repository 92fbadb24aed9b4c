"""Data sheets and measured rates of common GPUs; rates are dense, with float32 accumulation."""

from __future__ import annotations

import re
from typing import Any, NamedTuple

from dectool._utils._text import nearest
from dectool.errors import ArgumentError

_STAS = "stas00/ml-engineering 0074473, compute/accelerator"
_SPECS = "rates: winston-zhang-orz/gpu-specs"
_SHEETS = "astroC86/gpu-datasheet"
_VENDOR = "assumed, from the vendor's specification"


class _Sheet(NamedTuple):
    """Peak rates [TFLOP/s], bandwidth [GB/s], memory [GiB], and what CUDA reports."""

    float64: float
    float32: float
    tf32: float
    half: float
    bandwidth: float
    memory: float
    capability: str
    processors: int
    source: str


_TABLE: dict[str, tuple[Any, ...]] = {
    "t4": (0.25, 8.1, 0, 65, 320, 15, "7.5", 40, f"{_SPECS}; memory and float64 assumed"),
    "v100": (7.8, 15.7, 0, 125, 900, 16, "7.0", 80, f"SXM2; {_SPECS}; memory assumed"),
    "v100-32gb": (7.8, 15.7, 0, 125, 900, 32, "7.0", 80, f"SXM2; {_SPECS}; memory assumed"),
    "v100-pcie": (7, 14, 0, 112, 900, 16, "7.0", 80, _VENDOR),
    "v100-pcie-32gb": (7, 14, 0, 112, 900, 32, "7.0", 80, _VENDOR),
    "a10": (1, 31.2, 62.5, 125, 600, 22.5, "8.6", 72, f"{_SPECS}; memory: {_SHEETS}, less ECC"),
    "a10g": (1, 35, 35, 70, 600, 22.5, "8.6", 80, _VENDOR),
    "a40": (0.58, 37.4, 74.8, 149.7, 696, 45, "8.6", 84, f"{_SHEETS}; 32 and 64 bits assumed"),
    "a100": (19.5, 19.5, 156, 312, 2000, 80, "8.0", 108, f"SXM; {_STAS}; float64 {_SPECS}"),
    "a100-40gb": (19.5, 19.5, 156, 312, 1550, 40, "8.0", 108, f"SXM; {_SPECS}; memory: {_SHEETS}"),
    "a100-pcie": (19.5, 19.5, 156, 312, 1935, 80, "8.0", 108, _VENDOR),
    "a100-pcie-40gb": (19.5, 19.5, 156, 312, 1550, 40, "8.0", 108, _VENDOR),
    "l4": (0.5, 30.3, 60, 121, 300, 22.5, "8.9", 58, f"{_SPECS}; memory assumed"),
    "l40": (1.4, 90.5, 90.5, 181, 864, 45, "8.9", 142, _VENDOR),
    "l40s": (1.4, 91.6, 183, 362, 860, 45, "8.9", 142, f"{_STAS}, less ECC; float64 {_SPECS}"),
    "h20": (1, 44, 74, 148, 4000, 96, "9.0", 78, _VENDOR),
    "h100": (67, 67, 494.5, 989, 3350, 80, "9.0", 132, f"SXM; {_STAS}; float64 assumed"),
    "h100-pcie": (51, 51, 378, 756, 2000, 80, "9.0", 114, f"{_STAS}; float64 {_SPECS}"),
    "h100-nvl": (60, 60, 417.5, 835.5, 3900, 94, "9.0", 132, _VENDOR),
    "h800": (1, 67, 494.5, 989, 3350, 80, "9.0", 132, f"SXM; {_VENDOR}"),
    "h200": (67, 67, 494.5, 989, 4800, 141, "9.0", 132, f"SXM; {_STAS}; float64 assumed"),
    "gh200": (67, 67, 494.5, 989, 4000, 96, "9.0", 132, f"memory: {_STAS}; rates assumed"),
    "b200": (37, 75, 1125, 2250, 8000, 180, "10.0", 148, f"SXM; {_STAS}; partly assumed"),
    "b300": (1.2, 75, 1125, 2250, 8000, 268, "10.3", 148, f"SXM; {_VENDOR}"),
    "mi250x": (47.9, 47.9, 0, 383, 3280, 128, "9.0", 220, f"both dies; {_STAS}; float64 assumed"),
    "mi300x": (163.4, 163.4, 653.7, 1300, 5300, 192, "9.4", 304, f"{_STAS}; float64 assumed"),
    "rtx2080ti": (0.42, 13.4, 0, 53.8, 616, 11, "7.5", 68, _VENDOR),
    "rtx3080": (0.47, 29.8, 29.8, 59.5, 760, 10, "8.6", 68, _VENDOR),
    "rtx3090": (0.56, 35.6, 35.6, 71, 936, 24, "8.6", 82, _VENDOR),
    "rtx4080": (0.76, 48.7, 48.7, 97.5, 717, 16, "8.9", 76, _VENDOR),
    "rtx4090": (1.3, 82.6, 82.6, 165.2, 1008, 24, "8.9", 128, _VENDOR),
    "rtx5090": (1.6, 104.8, 104.8, 209.5, 1792, 32, "12.0", 170, _VENDOR),
    "rtxa5000": (0.43, 27.8, 55.6, 111.1, 768, 24, "8.6", 64, _VENDOR),
    "rtxa6000": (0.6, 38.7, 77.4, 154.8, 768, 48, "8.6", 84, _VENDOR),
    "rtx6000-ada": (1.4, 91.1, 182, 364, 960, 48, "8.9", 142, _VENDOR),
}

_MEASURED = {
    "t4": (4.43, 42.7),
    "v100": (14.1, 94.8),
    "a100": (19.2, 264.5),
    "a100-40gb": (18.1, 247.6),
    "a100-pcie-40gb": (17.6, 241.5),
    "l4": (15.4, 70.9),
    "l40s": (46.9, 269.2),
    "h20": (32.0, 142.3),
    "h100": (52.1, 797.5),
    "h100-pcie": (37.0, 495.9),
    "h200": (51.3, 790.3),
    "b200": (66.2, 1696.0),
    "rtx2080ti": (13.0, 58.6),
    "rtx3080": (21.1, 64.7),
    "rtx3090": (24.8, 76.7),
    "rtx4090": (56.0, 173.3),
    "rtx5090": (70.5, 242.2),
    "rtxa6000": (23.9, 123.3),
}
"""Best large matrix products in float32 and in 16 bits [TFLOP/s]; see ``_MEASURER``."""

_MEASURER = "zzc0721/torch-performance-test-data 9d82827"

_SIBLINGS = {
    "v100": ("v100-32gb", "v100-pcie", "v100-pcie-32gb"),
    "a100-pcie-40gb": ("a100-pcie",),
    "l4": ("a10",),  # both are limited by their power
    "l40s": ("rtx6000-ada",),
    "h100": ("h800", "gh200"),
    "h100-pcie": ("h100-nvl",),
    "b200": ("b300",),
    "rtx4090": ("rtx4080", "l40"),
    "rtxa6000": ("a40", "rtxa5000"),
}
"""GPUs that are assumed to reach the same fractions of their peak rates as a measured one."""

_OTHERS = {
    "a10g": (0.62, 0.99, f"16 bits: {_MEASURER}, issue 126; float32 assumed"),
    "mi250x": (0.51, 0.51, "assumed, as for mi300x"),
    "mi300x": (0.51, 0.51, "16 bits: ml-engineering's MAMF table; float32 assumed"),
}
"""Those fractions for the remaining GPUs, and their source."""

SHAPES = 0.77
"""Rate of a model's products relative to the best one.

It is fitted by ``benchmarks.gpu_model.training_steps``.
"""

NAMES = tuple(_TABLE)

_ALIASES = {
    "a10080gb": "a100",
    "a10080gbpcie": "a100-pcie",
    "a100pcie80gb": "a100-pcie",
    "a10040gbpcie": "a100-pcie-40gb",
    "v10016gb": "v100",
    "v100pcie16gb": "v100-pcie",
    "h10080gb": "h100",
    "gh200480gb": "gh200",
}
_NOISE = r"nvidia|tesla|geforce|generation|amd|instinct|sxm\d?|hbm\de?|[-_\s]"


def recognize(text: str) -> str | None:
    """Return the preset of a name, or of a device as CUDA names it.

    Example:
        >>> recognize("NVIDIA A100-SXM4-40GB"), recognize("RTX 4090"), recognize("TPU v4")
        ('a100-40gb', 'rtx4090', None)
    """
    known = {name.replace("-", ""): name for name in NAMES} | _ALIASES
    key = re.sub(_NOISE, "", text.lower())
    return known.get(key) or known.get(f"rtx{key}")


def get_device(name: str) -> tuple[int, int, int]:
    """Return the major and minor compute capability of a preset, and its multiprocessors."""
    sheet = _Sheet(*_TABLE[name])
    major, minor = map(int, sheet.capability.split("."))
    return major, minor, sheet.processors


def get_attention_factor(rate: float) -> float:
    """Return the rate of fused attention relative to products, given the 16-bit peak [FLOP/s].

    FlashAttention-2 reaches 50 to 73% of an A100's peak (arXiv:2307.08691) and 35% of an H100's
    (arXiv:2407.08608), where the best products reach 85 and 81%.
    """
    return 0.73 if rate < 4e14 else 0.43


def _find_fractions(name: str) -> tuple[float, float, str]:
    """Return the fractions of the peak in float32 and in 16 bits, and their source."""
    if name in _OTHERS:
        return _OTHERS[name]
    like = next((one for one, others in _SIBLINGS.items() if name in others), name)
    sheet, (single, half) = _Sheet(*_TABLE[like]), _MEASURED[like]
    source = _MEASURER if like == name else f"assumed, as for {like}"
    return single / sheet.float32, half / sheet.half, source


def arguments(text: str) -> dict[str, Any]:
    """Return the arguments of ``GPU`` for a preset."""
    if (name := recognize(text)) is None:
        raise ArgumentError(f"GPU {text!r} is unknown; {nearest(text.lower(), NAMES)}")
    sheet, (single, half, measurer) = _Sheet(*_TABLE[name]), _find_fractions(name)
    rates = {"float64": sheet.float64, "float32": sheet.float32, "float16": sheet.half}
    if sheet.tf32:
        rates["tf32"] = sheet.tf32
    if get_device(name)[0] >= 8:
        rates["bfloat16"] = sheet.half
    return {
        "name": name,
        "flops": {dtype: float(f"{rate}e12") for dtype, rate in rates.items()},
        "bandwidth": sheet.bandwidth * 1e9,
        "memory": sheet.memory * 2.0**30,
        "compute_efficiency": min(1.0, round(SHAPES * half, 2)),
        "float32_factor": round(single / half, 2),
        "attention_factor": get_attention_factor(sheet.half * 1e12),
        "source": f"{sheet.source}; products: {measurer}",
    }
