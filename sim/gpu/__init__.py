"""GPUs as compute models: the time of operators, from a data sheet and a few constants."""

from dectool.sim.gpu._gpu import GPU

__all__ = ["GPU"]
