"""Fusion: many arrays in few messages.

Every operation of a communicator takes a list, tuple or dict of arrays and sends it as one message;
that copies the arrays into one. :class:`Buckets` are flat buffers of which the arrays are views, so
nothing is copied, and one bucket is sent while the next is computed.
"""

from __future__ import annotations

from dectool.communicator.arrays._bucket import Bucket
from dectool.communicator.arrays._bucket_size import best_bucket_bytes
from dectool.communicator.arrays._buckets import Buckets
from dectool.communicator.arrays._spec import Spec

__all__ = ["Bucket", "Buckets", "Spec", "best_bucket_bytes"]
