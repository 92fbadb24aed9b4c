"""The ``dectool`` command.

Subcommands: ``run``, ``compare``, ``plan``, ``solve``, ``topology``, ``data``, ``calibrate`` and
``doctor``.
"""

from dectool.cli._app import app, main

__all__ = ["app", "main"]
