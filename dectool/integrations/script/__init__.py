"""Runs unchanged scripts as the ranks of a job: ``dectool run`` and :func:`dectool.run_script`.

A script's view of the clock, of ``torch.distributed`` and of GPUs is changed by patches that last
for the life of a process. Nothing else in dectool applies them; ``_training/_script_patches.py``
lists them.
"""

from dectool.integrations.script._launch import run_script
from dectool.integrations.script._report import CallSite, RankReport, ScriptReport

__all__ = ["CallSite", "RankReport", "ScriptReport", "run_script"]
