"""Training code that was not written for dectool: torchrun scripts, Hugging Face and Lightning.

:mod:`dectool.integrations.transformers` has a ``Trainer``, and
:mod:`dectool.integrations.lightning` a strategy. Unchanged scripts run with ``dectool run``.
:mod:`dectool.integrations.ddp` has a communication hook that needs no launcher.
"""

__all__: list[str] = []
