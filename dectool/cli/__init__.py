"""The ``dectool`` command.

Subcommands: ``run``, ``compare``, ``plan``, ``solve``, ``topology``, ``data``, ``calibrate``,
``doctor`` and ``status``.
"""

from dectool.cli._app import app, main

__all__ = ["app", "main"]
