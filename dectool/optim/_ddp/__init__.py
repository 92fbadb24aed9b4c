"""``DistributedDataParallel``, which runs a strategy on a module instead of an optimizer.

``_wrapper`` has the class. Its forward pass arms an ``_engine``, which runs one instance of the
strategy on a set of parameters. ``_module`` decides which engines a module has. The script's
optimizers are registered in PyTorch's global hooks (``_optimizer_hooks``), and carry the strategy's
state in their ``state_dict`` (``_saved_state``).
"""

# Pickled wrappers name the class here.
from dectool.optim._ddp._wrapper import DistributedDataParallel

__all__ = ["DistributedDataParallel"]
