"""Validation of a distributed optimizer's arguments.

Invariant: these checks are local, and send nothing.
"""

from __future__ import annotations

import warnings

import torch

from dectool._utils._warnings import Advice, warn
from dectool.algorithms import Needs, check_needs
from dectool.communicator import Communicator
from dectool.communicator.arrays._devices import lives_on_device
from dectool.communicator.operations._survivors import Fallible
from dectool.errors import ArgumentTypeError, UnsupportedOperation
from dectool.optim._params._parameters import dtype_name, memory_format, parameters_of
from dectool.optim._replica import schedule_of
from dectool.optim._strategy import Strategy

_HAZARD_NAMES = {
    "crash": "a crash",
    "restart": "a restart",
    "join": "a late join",
    "loss": "lost messages",
    "loss of rank 0": "the loss of rank 0",
}


def check_arguments(optimizer: object, comm: object, model: object) -> None:
    """Raise unless optimizer, communicator and model are valid and supported.

    Raises:
        ArgumentTypeError: An argument has the wrong type.
        UnsupportedOperation: Optimizer, communicator or model is of an unsupported kind.
    """
    if not isinstance(optimizer, torch.optim.Optimizer):
        raise ArgumentTypeError(
            f"optimizer is a {type(optimizer).__name__}; pass a torch.optim.Optimizer, such as "
            "torch.optim.SGD(model.parameters(), lr=0.1)"
        )
    if isinstance(optimizer, torch.optim.LBFGS):
        raise UnsupportedOperation(
            "LBFGS evaluates the model several times per step, which is not supported; use "
            "an optimizer that takes one gradient, such as SGD or AdamW"
        )
    if not isinstance(comm, Communicator):
        raise ArgumentTypeError(
            f"comm is a {type(comm).__name__}; use the communicator that dectool.run passes to "
            "the program"
        )
    # `lead` is the leading shape that a backend adds to each array to stack the ranks.
    if comm._operations.lead:
        raise UnsupportedOperation(
            f"backend {comm.backend!r} holds all ranks in one array, but a training loop runs "
            "per rank; use backend='sim' or 'mpi'"
        )
    if model is not None and not isinstance(model, torch.nn.Module):
        raise ArgumentTypeError(f"model is a {type(model).__name__}; pass a torch.nn.Module")


def check_parameters(
    optimizer: torch.optim.Optimizer, names: dict[torch.nn.Parameter, str]
) -> None:
    """Raise for parameters that cannot be averaged.

    Raises:
        ArgumentTypeError: A parameter holds integers.
        UnsupportedOperation: A parameter is on a device that backends do not support.
    """
    # The first trained parameter on a GPU (key True) and off it (False); both is an error.
    devices: dict[bool, str] = {}
    for index, parameter in enumerate(parameters_of(optimizer)):
        # Without a model there are no names, so messages use the parameter's index.
        name = names.get(parameter, str(index))
        if not (parameter.is_floating_point() or parameter.is_complex()):
            raise ArgumentTypeError(
                f"parameter {name} is {dtype_name(parameter)}, and integers cannot be averaged; "
                "make it a buffer of the model (register_buffer), or leave it out of the optimizer"
            )
        if parameter.device.type not in ("cpu", "meta") and not lives_on_device(parameter):
            raise UnsupportedOperation(
                f"parameter {name} is on device '{parameter.device}'; models train on 'cpu', on "
                "'meta' as a dry run, or on 'cuda' with backend='mpi' or 'elastic'. To simulate a "
                "GPU script, use dectool run --cuda-is-cpu; otherwise call model.cpu()"
            )
        if parameter.requires_grad:
            devices.setdefault(lives_on_device(parameter), f"{name} on '{parameter.device}'")
    if len(devices) > 1:
        raise UnsupportedOperation(
            f"the optimizer has parameter {' and '.join(devices.values())}; move the whole model "
            "to the GPU, or make an optimizer for each device"
        )


def check_topology(strategy: Strategy, comm: Communicator) -> None:
    """Raise if the topology violates the strategy's conditions.

    Raises:
        TopologyError: Names the condition, and a remedy.
    """
    if strategy.needs != Needs("any"):
        check_needs(strategy.name, strategy.needs, schedule_of(comm) or comm.topology)


def check_tolerance(strategy: Strategy, ops: Fallible, *, is_simulated: bool) -> None:
    """Raise if a strategy cannot survive the faults of a run; warn if they degrade it.

    A fault is possible if its name, such as "crash", is in ``ops.hazards``. Only one rank gives
    each warning, so that it is printed once.
    """
    tolerance = strategy.tolerance
    hazards = ops.hazards
    if fatal := [text for name, text in _HAZARD_NAMES.items() if name in hazards & tolerance.fatal]:
        raise UnsupportedOperation(
            f"{strategy!r} cannot survive {' or '.join(fatal)}, which this run may have; use a "
            "fault-tolerant strategy, such as AllReduce(), DiLoCo() or AWC(), or pass "
            "missing='error' to end the run when a rank is lost"
        )
    if tolerance.biased and hazards:
        bias = (
            f"after a fault, {strategy.name} keeps a permanent error in its correction term; use "
            "AWC() or ATC()"
        )
        # In a simulation, the user has chosen the faults in order to see their effect.
        if not is_simulated:
            raise UnsupportedOperation(
                f"{bias}, or pass missing='error' to end the run when a rank is lost"
            )
        if ops.rank == 0:
            warn(Advice(bias))
    # Rank 1 warns, since rank 0 is the one that may be missing.
    if ops.rank == 1 and tolerance.needs_rank_0 and "loss of rank 0" in hazards:
        warnings.warn(
            f"{strategy!r} keeps the global model on rank 0, which may fail in this run; while it "
            "is away the other ranks exchange nothing. DiLoCo() depends on no rank",
            RuntimeWarning,
            stacklevel=1,
        )


def collect_tensors(
    optimizer: torch.optim.Optimizer,
    buffers: dict[str, torch.Tensor],
    names: dict[torch.nn.Parameter, str],
) -> dict[str, torch.Tensor]:
    """Return parameters and buffers by name, whose shapes and dtypes ranks must share."""
    parameters: dict[str, torch.Tensor] = {f"parameter {name!r}": p for p, name in names.items()}
    for index, parameter in enumerate(parameters_of(optimizer)):
        if parameter not in names:
            parameters[f"parameter {index} of the optimizer"] = parameter
    return parameters | {f"buffer {name!r}": buffer for name, buffer in buffers.items()}


def describe_tensor(name: str, tensor: torch.Tensor) -> str:
    """Return one line with the name, dtype, shape and memory format of a tensor."""
    shape = list(tensor.shape)
    strides = list(memory_format(tensor))
    return f"{name}, {dtype_name(tensor)}{shape} with strides {strides}"
