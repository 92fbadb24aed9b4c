"""The log that a training run is stored with, and its costs on another network or compute model.

The entry "timing" of an outcome has only texts and numbers:

- "obstacle": why the run cannot be timed again; if there is one, it is the only entry.
- "doubt": why that may be wrong. Rows of a study then need a new run, but an estimate that states
  its assumption does not.
- "format", "log": the simulator's log; "tapes": how each rank's costs follow from its stamps.
- "seed", "size": those of the run.
- "placement": what the ranks have seen of the network.
- "compute": for a script, the key of its compute model, whose times are logged as they were.
- "printed": for a script, as keys, the patterns of the times in its output.
"""

from __future__ import annotations

import base64
import io
from collections.abc import Mapping
from typing import Any

import numpy as np

from dectool._runtime._arguments import checked_local_size
from dectool._runtime._nodes import Nodes
from dectool._studies._trial import Outcome
from dectool._training.retiming._log import FORMAT, RunLog, StoredLog
from dectool._training.retiming._replay import NeedsNewRun, replay
from dectool._user_code.hashing._fingerprint import fingerprint
from dectool.communicator._timeline import Tape
from dectool.errors import DectoolError
from dectool.sim import Constant, FlopRate
from dectool.sim.network import _get_scale

Stamps = dict[str, list[Any]]
"""Results of replays by their key. Seeds often have the same log, and then share a replay."""

_SHARED = 8
"""Uses of a node of a tape above which it counts as the same in every step."""


def store_timing(
    log: RunLog, tapes: Mapping[int, Tape], settings: Mapping[str, Any], doubt: str = ""
) -> dict[str, Any]:
    """Return the entry "timing" of a run's outcome, given the tape of each rank that has one."""
    if log.obstacle:
        return {"obstacle": log.obstacle}
    stored = log.finish()
    return {
        "format": FORMAT,
        "doubt": doubt,
        "log": stored.encode(),
        "seed": log.seed,
        "size": len(stored.programs),
        "tapes": {str(rank): _encode(tape) for rank, tape in tapes.items()},
        "placement": _describe_placement(len(stored.programs), settings, log.has_processes),
        "compute": fingerprint(settings.get("compute")) if log.has_processes else "",
        "scale": _get_scale(settings.get("network")),
    }


def find_obstacle(outcome: Outcome, settings: Mapping[str, Any]) -> str:
    """Return why a run cannot be timed with some arguments of ``run``, as far as is known at once.

    It is empty if nothing is; the outcome may still have a doubt.
    """
    if obstacle := _find_replay_obstacle(outcome, settings):
        return obstacle
    timing = outcome["timing"]
    is_script = bool(timing["compute"])
    if is_script or timing.get("scale", 1.0) == _get_scale(settings.get("network")):
        return ""
    return "the networks differ in their scale, on which the messages of collectives depend"


def _find_replay_obstacle(outcome: Outcome, settings: Mapping[str, Any]) -> str:
    """Do :func:`find_obstacle` without the scale, by which ``slow_down`` may slow a fabric."""
    timing = outcome.get("timing", {})
    if obstacle := timing.get("obstacle"):
        return str(obstacle)
    if timing.get("format") != FORMAT:
        return "another version of dectool has stored it"
    is_script = bool(timing["compute"])
    if is_script and timing["compute"] != fingerprint(settings.get("compute")):
        return "a script's compute times are logged, but not the work behind them"
    try:
        placement = _describe_placement(timing["size"], settings, is_script)
    except DectoolError as error:
        return str(error)
    return "" if placement == timing["placement"] else "the networks place the ranks differently"


def evaluate_tapes(
    outcome: Outcome, settings: Mapping[str, Any], known: Stamps | None = None
) -> list[Any]:
    """Return the outputs of each tape, with the network and compute model of some settings.

    Raises:
        NeedsNewRun: The run cannot be timed again with these.
    """
    if obstacle := _find_replay_obstacle(outcome, settings):
        raise NeedsNewRun(obstacle)
    timing = outcome["timing"]
    network = settings.get("network")
    compute = settings.get("compute")
    is_random = not (timing["compute"] or isinstance(compute, Constant | FlopRate | None))
    seed = timing["seed"] if is_random else 0
    known = {} if known is None else known
    if (key := fingerprint((timing["log"], seed, network, compute))) not in known:
        try:
            known[key] = replay(StoredLog.decode(timing["log"]), network, compute, seed)
        except DectoolError as error:  # a new run reports an invalid model in its usual way
            raise NeedsNewRun(str(error)) from error
    tapes = timing["tapes"].items()
    return [_decode(text).evaluate(known[key][int(rank)].tolist()) for rank, text in tapes]


def _describe_placement(size: int, settings: Mapping[str, Any], is_script: bool) -> str:
    """Return all that ranks learn from a network about their nodes."""
    network = settings.get("network")
    requested = settings.get("ranks_per_node")
    node_sizes = getattr(network, "node_sizes", None)
    local_size = checked_local_size(requested, node_sizes)
    if is_script:  # by default, its ranks share a node
        return str([len(ranks) for ranks in Nodes.requested(size, requested, network).members])
    return str(local_size or list(node_sizes or ()) or 1)


def _encode(tape: Tape) -> str:
    """Return a tape as a compressed archive, in Base64."""
    content = io.BytesIO()
    # For steps to repeat byte by byte, an operand is given by its distance, unless many share it.
    nodes = tape.nodes.copy()
    operands = tape.nodes[:, 1:]
    is_shared = np.bincount(operands.ravel())[operands] > _SHARED
    nodes[:, 1:] = np.where(is_shared, ~operands, np.arange(len(nodes))[:, None] - operands)
    outputs = np.diff(tape.outputs, prepend=0).astype(np.int32)
    np.savez_compressed(content, nodes=nodes, constants=tape.constants, outputs=outputs)
    return base64.b64encode(content.getvalue()).decode()


def _decode(text: str) -> Tape:
    with np.load(io.BytesIO(base64.b64decode(text)), allow_pickle=False) as arrays:
        nodes = arrays["nodes"]
        coded = nodes[:, 1:]
        nodes[:, 1:] = np.where(coded < 0, ~coded, np.arange(len(nodes))[:, None] - coded)
        return Tape(nodes, arrays["constants"], arrays["outputs"].cumsum())
