"""The internals of :func:`dectool.calibrate`.

``_measure``, ``_nccl`` and ``_iperf`` produce the records of ``_records``, and ``_fit`` turns
those into a fabric.
"""
