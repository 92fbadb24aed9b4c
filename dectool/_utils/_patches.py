"""The table of patches: the attributes of PyTorch and other libraries that dectool replaces.

Code applies a patch through its row, which refuses a name that it does not list. This module has
the rows that can affect a user's own process. Those of ``integrations``, and others that apply only
in the processes of a script, belong in ``_training/_script_patches.py``. Neither module imports a
target. The lists in ``docs/reference/script_runtime.md`` come from both, so the texts are Markdown,
and ``tests/patches.py`` compares both with the installed libraries.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from fnmatch import fnmatchcase
from typing import NamedTuple

from dectool._utils._types import F


class Patch(NamedTuple):
    """Attributes that are replaced for one reason.

    Attributes:
        targets: Dotted paths of the attributes; the last part may be a pattern such as ``*``.
        reason: What the patch does, and why.
        trigger: What applies it.
        undone: When it is undone; ``None`` if it lasts for the process.
        may_be_absent: Whether a target can be missing beforehand: dectool adds it, or only some
            versions of the library have it.
    """

    targets: tuple[str, ...]
    reason: str
    trigger: str
    undone: str | None = None
    may_be_absent: bool = False

    def check(self, *names: str) -> None:
        """Raise unless this row lists attributes; for code that cannot use :meth:`set`."""
        for name in names:
            if not any(fnmatchcase(name, one.rpartition(".")[2]) for one in self.targets):
                raise AssertionError(f"{name!r} is not a target of the patch of {self.targets}")

    def set(self, owner: object, name: str, value: object) -> None:
        """Set a listed attribute of a module or class."""
        self.check(name)
        setattr(owner, name, value)

    def replace(self, owner: object, name: str) -> Callable[[F], F]:
        """Return a decorator that installs a function, with the metadata of the one it replaces."""

        def install(function: F) -> F:
            self.set(owner, name, functools.update_wrapper(function, getattr(owner, name)))
            return function

        return install


_WRAPPERS = "`DistributedOptimizer` or `DistributedDataParallel`"
PLANNERS = "torch.distributed.checkpoint.default_planner"

# -- importing dectool.optim -------------------------------------------------------------------

LOADED_STATE = Patch(
    ("torch.optim.Optimizer.load_state_dict",),
    "Keeps a strategy's state that a plain optimizer loads. PyTorch would drop it, and a script "
    "may load it before it wraps anything.",
    "importing `dectool.optim`",
)
OPTIMIZER_REGISTRY = Patch(
    ("torch.optim.Optimizer.__init__",),
    "Keeps a weak reference to each optimizer, which may be older than the wrapper of its model. "
    "`DistributedDataParallel.optimizers` and `join()` need it before its first step.",
    "importing `dectool.optim`",
)
SCHEDULER_REGISTRY = Patch(
    ("torch.optim.lr_scheduler.LRScheduler.optimizer",),
    "Keeps a weak reference to each learning rate scheduler, whose state a rejoining rank needs. "
    "An optimizer does not know its schedulers.",
    "importing `dectool.optim`",
    may_be_absent=True,
)

# -- the wrappers ------------------------------------------------------------------------------

SAVED_STATE = Patch(
    ("torch.optim.Optimizer.state_dict",),
    "Adds the strategy's state to the `state_dict` of an optimizer that wraps another, such as "
    "Lookahead.",
    "`DistributedDataParallel`, when it gets an optimizer; loading a strategy's state",
)
BACKWARD = Patch(
    ("torch.autograd._engine_run_backward",),
    "Reports the start and end of each backward pass. The autograd engine's own final callback is "
    "too early, because simulated ranks cannot switch inside the engine. For that reason, it also "
    "moves a simulated rank's pass through an operation to a thread.",
    '`DistributedDataParallel`; `DistributedOptimizer` with `sync="backward"`; '
    "BlueFog's `init`; any script; "
    '`comm.differentiable()` on `"sim"`',
)
UNSCALING = Patch(
    ("torch.amp.GradScaler._unscale_grads_",),
    "Lets the ranks agree on overflows and on the loss scale.",
    _WRAPPERS,
)
SKIPPED_STEPS = Patch(
    ("torch.amp.GradScaler._maybe_opt_step",),
    "Runs the strategy's step when an overflow skips the optimizer's, since other ranks wait for "
    "its messages.",
    "`DistributedDataParallel`",
)
CONVERSIONS = Patch(
    ("torch.nn.Module._apply",),
    "Completes a pending average before a module is cast or moved.",
    f"{_WRAPPERS}, if the strategy's average overlaps the next forward pass",
)
JOIN = Patch(
    tuple(f"torch.distributed.algorithms.Join.__{name}__" for name in ("init", "enter", "exit")),
    "Makes `Join` enter the `join()` of dectool's wrapper, which has no process group.",
    "`DistributedDataParallel`",
)
SAVE_PLANNER = Patch(
    (f"{PLANNERS}.DefaultSavePlanner.create_global_plan",),
    "Takes all tensors of a wrapped model from rank 0. PyTorch assumes that replicas are equal, "
    "and would mix tensors of different ranks. Other checkpoints are planned as before.",
    f"{_WRAPPERS}, if the strategy lets replicas differ",
)
LOAD_PLANNER = Patch(
    (f"{PLANNERS}.DefaultLoadPlanner.set_up_planner",),
    "Loads a strategy's state if the checkpoint has one. PyTorch loads only the keys that the "
    "receiving dict has, and fails if the checkpoint lacks one.",
    "`DistributedDataParallel`",
)

# -- other parts of dectool --------------------------------------------------------------------

GLOBAL_GENERATORS = Patch(
    (
        *(f"random.{name}" for name in ("getrandbits", "getstate", "random", "seed", "setstate")),
        *("random._inst.__class__", "numpy.random.set_state"),
    ),
    "Gives each simulated rank its own global random generators. NumPy's bit generator is "
    "exchanged too.",
    'a run on `"sim"`',
    undone="when the run ends",
)
PROCESS_STATE = Patch(
    ("os.chdir", "os.fchdir", "os.putenv", "os.unsetenv"),
    "Notices changes of the working directory and the environment, which are kept per rank.",
    'a run on `"sim"`',
    undone="when the run ends",
)
READ_VARIABLES = Patch(
    tuple(f"os._Environ.{name}" for name in ("__getitem__", "__setitem__", "keys")),
    "Notes the environment variables that your code reads, so that a change outdates what was "
    "computed from them.",
    "a study; caching a result of your function, such as a shard or an optimum",
)
TESTED_PATHS = Patch(
    ("os.stat", "os.lstat", "os.access"),
    "Notes the paths that your code tests, as with `os.path.exists`, for the same reason.",
    "a study; caching a result of your function, such as a shard or an optimum",
)
NAMED_IMPORTS = Patch(
    ("importlib._bootstrap._gcd_import",),
    "Notes your modules that `importlib.import_module` returns, for the same reason.",
    "a study; caching a result of your function, such as a shard or an optimum",
)
CHILD_PICKLER = Patch(
    ("multiprocessing.reduction.ForkingPickler.reducer_override",),
    "Sends classes and functions by value to a child process that cannot import them, such as a "
    "worker of a `DataLoader`.",
    'a rank of `dectool.run` on `"mpi"`; a script',
    may_be_absent=True,
)
LOADER_WORKERS = Patch(
    ("torch.utils.data._utils.worker._worker_loop",),
    "Lets the workers of a `DataLoader` outlive a signal that stops the run. In a simulated "
    "script, they also report how long each batch took.",
    "a rank that is a process",
)
FORK_SERVER = Patch(
    ("multiprocessing.forkserver.ForkServer.ensure_running",),
    "Lets the fork server outlive a signal that stops the run. The workers of a `DataLoader` would "
    "exit with it.",
    "a rank that is a process",
)
SAVED_FILES = Patch(
    ("torch.serialization._open_zipfile_writer", "torch.serialization._open_file_like"),
    "Makes `torch.save` wait for the GPU before it truncates a file, or in another thread write a "
    "draft first, so that a failed transfer does not cost the previous checkpoint.",
    "the first transfer of tensors by NCCL",
)
RECORDED_WARNINGS = Patch(
    ("warnings.showwarning",),
    "Collects each `RuntimeWarning`, which the calling process then issues or reports.",
    "a worker process of `run_script`, `compare` or `plan`",
    undone="when its job ends",
)
MUTED_LOGS = Patch(
    ("logging.Logger.handle",),
    "Drops the log records of a step that is repeated for the spot check.",
    "the spot check",
    undone="after the repeated call",
)
NETWORKX = Patch(
    ("networkx.from_numpy_matrix", "networkx.to_numpy_matrix"),
    "Restores two functions that NetworkX 3 has removed, and that BlueFog's scripts call.",
    '`dectool.compat.install("bluefog")`',
    may_be_absent=True,
)
BAGUA = Patch(
    ("torch.Tensor.*bagua*", "torch.nn.Module.with_bagua"),
    "Adds the methods that BAGUA adds.",
    "importing `dectool.compat.bagua.torch_api`",
    may_be_absent=True,
)
