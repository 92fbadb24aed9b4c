"""Studies of training strategies, for :func:`dectool.compare`; ``_training`` defines one."""

__all__: list[str] = []
