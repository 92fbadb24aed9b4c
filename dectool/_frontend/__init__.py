"""The functions that lie above training, but import it only when they are called.

These are :func:`dectool.compare`, :func:`dectool.plan` and :func:`dectool.calibrate`.
"""

__all__: list[str] = []
