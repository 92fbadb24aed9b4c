"""What the stored outputs of notebooks and pages share: small images, and a digest of the code."""

from __future__ import annotations

import hashlib
import io
from collections.abc import Iterable

from PIL import Image
from PIL.PngImagePlugin import PngInfo

DIGEST = "code_digest"
"""The key, in the metadata of a notebook or an image, for the digest of the code that made it."""


def digest_code(blocks: Iterable[str]) -> str:
    """Return a short hash of blocks of code."""
    return hashlib.sha256("\0".join(blocks).encode()).hexdigest()[:16]


def shrink_png(content: bytes, digest: str = "") -> bytes:
    """Return an image with 256 colors, and with no metadata except the digest."""
    metadata = PngInfo()
    if digest:
        metadata.add_text(DIGEST, digest)
    image = Image.open(io.BytesIO(content)).convert("RGBA")
    opaque = Image.alpha_composite(Image.new("RGBA", image.size, "white"), image).convert("RGB")
    shrunk = io.BytesIO()
    opaque.quantize(method=Image.Quantize.MAXCOVERAGE).save(
        shrunk, "png", optimize=True, pnginfo=metadata
    )
    return shrunk.getvalue()
