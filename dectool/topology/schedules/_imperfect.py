"""A fixed graph with delays, losses, noise and idle ranks, counted in steps."""

from __future__ import annotations

import math
import zlib
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from dectool._utils._checks import check_flag, check_float
from dectool._utils._text import listing, nearest
from dectool._utils._types import Array
from dectool._utils._warnings import Advice, warn
from dectool.errors import ArgumentError
from dectool.topology._edges import Edges, to_matrix
from dectool.topology._schedule import Schedule, check_schedule_seed, create_random_schedule
from dectool.topology._topology import Topology
from dectool.topology.io._one_graph import convert_graph
from dectool.topology.schedules._links import Links

_RULES = ("newest", "sum", "self", "renormalize")
_LONGEST = 2**31
"""The longest delay [steps]."""


def imperfect(
    graph: Topology | Any,
    *,
    receive: str | Sequence[str],
    delay: Any = 0,
    loss: Any = 0,
    noise: Any = 0,
    active: Any = 1,
    idle_sends: bool = False,
    initial: float | None = None,
    seed: int | None = None,
) -> Schedule:
    """Return a network whose messages are late, lost or noisy, and whose ranks may be idle.

    Pass it as the topology of ``solve``, ``compare``, ``study`` or a prediction of ``theory``; the
    algorithm needs no change. See :doc:`/delays`.

    A message of step k with the delay t can be read from step k + t on, and may overtake others.
    The messages of one step on one link share their delay and their loss. A rank's own term is
    exact, and so is the communication in ``init``.

    ``delay``, ``loss`` and ``noise`` each take one of these forms. Tables by step repeat.

    - A number, for all links.
    - An (n, n) array, whose entry [i, j] belongs to the link from j to i, as in W; or one for each
      step, (steps, n, n). Entries that belong to no link are not read. The labels of a pandas
      object are matched to ``graph.labels``.
    - A dict from such pairs of ranks (i, j) to a number, or to a sequence with one for each step;
      or a SciPy sparse matrix. Other links have the value 0.

    Args:
        graph: A fixed topology, or a graph or matrix; see :func:`as_schedule`.
        receive: What a rank uses in place of a neighbor's value; or a tuple with one rule for each
            exchange of a step. "newest": the last one sent of all messages that have arrived, and
            until then, ``initial``. "sum": the sum of the unread messages, or else zero.
            "self": the newest if it is unread, or else the rank's own value. "renormalize": the
            same, but an average rescales the other weights. An operation with ``missing=`` uses
            that if the newest message is not unread.
        delay: Steps in transit. From a ``range``, each message draws uniformly.
        loss: Probability that a message never arrives. Its sender does not learn of that.
        noise: Standard deviation of Gaussian noise on each floating-point element of a message.
        active: Probability that a rank takes a step: a number, or an array of shape (n,) or
            (steps, n). An idle rank keeps its state and sends nothing. Under "newest" and "sum",
            its messages wait for it; under the other rules, it misses them.
        idle_sends: Whether an idle rank still sends what its step would. Without it, a step that
            sends x before it updates x shows that update only when the rank is next active.
        initial: The number that a link holds under "newest", in each element of a message, until
            its first message arrives. Default: that message counts at once, even if it is late or
            lost. Methods that send running sums need 0.
        seed: Non-negative integer; default: 0, or the run's seed in ``compare`` and ``study``.

    Raises:
        ArgumentError: A rule is unknown, a value is out of range, a table has another shape,
            ``graph`` is a schedule, or ``initial`` is given without the rule "newest".

    Example:
        >>> from dectool import topology
        >>> imperfect(topology.ring(4), receive="newest", delay=range(3), loss=0.1).name
        'ring of 4 (receive=newest, delay=range(0, 3), loss=0.1)'
    """
    if isinstance(graph, Schedule):
        raise ArgumentError(
            f"graph is the schedule {graph.name}, but imperfect needs a fixed graph; pass one with "
            "all its edges, and those that a step lacks as a table in loss="
        )
    base = convert_graph(graph, "graph")
    check_flag("idle_sends", idle_sends)
    rules = _check_rules(receive, idle_sends)
    given_active = _align("active", active, base)
    tables: dict[str, Any] = {
        "delay": _check_delay(delay, base),
        "loss": _check_values("loss", _tabulate("loss", loss, base), 1),
        "noise": _check_values("noise", _tabulate("noise", noise, base), math.inf),
        "active": _check_values("active", _read_array("active", given_active, (base.size,)), 1),
    }
    has_chance = any((tables[name] % 1).any() for name in ("loss", "active"))
    is_random = has_chance or tables["noise"].any() or isinstance(tables["delay"], range)
    number = check_schedule_seed(seed)
    links = Links(
        base,
        rules,
        **tables,
        idle_sends=idle_sends,
        seed=number if is_random else None,
        initial=None if initial is None else _check_initial(initial, rules),
    )
    words = [f"receive={'+'.join(rules)}", *map(_describe, tables, tables.values(), strict=True)]
    words += ["idle_sends=True"] if idle_sends else []
    words += [] if initial is None else [f"initial={links.initial}"]
    words += [f"seed={seed}"] if is_random and seed else []
    name = f"{base.name} ({', '.join(filter(None, words))})"
    _advise_of_dead_links(links, name)
    return create_random_schedule(links, seed, size=base.size, name=name, base=base)


def _check_rules(receive: Any, idle_sends: bool) -> tuple[str, ...]:
    rules = tuple(receive) if isinstance(receive, (tuple, list)) and receive else (receive,)
    for rule in rules:
        if not (isinstance(rule, str) and rule in _RULES):
            raise ArgumentError(f"receive={rule!r} is no rule; {nearest(str(rule), _RULES)}")
    if idle_sends and "sum" in rules:
        raise ArgumentError(
            "idle_sends=True with receive='sum' would add an idle rank's value once in every step; "
            "omit idle_sends, or use receive='newest'"
        )
    return rules


def _check_initial(initial: Any, rules: tuple[str, ...]) -> float:
    if "newest" not in rules:
        raise ArgumentError(
            f"initial={initial!r} has no effect under receive={'+'.join(rules)}, which never reads "
            "a link before a message has arrived; omit it, or use receive='newest'"
        )
    return float(check_float("initial", initial))


def _check_delay(delay: Any, graph: Topology) -> Array | range:
    if isinstance(delay, range) and len(delay) > 1:
        _check_values("delay", np.array([delay[0], delay[-1]], float), _LONGEST)
        return delay
    given = delay[0] if isinstance(delay, range) and delay else delay
    table = _check_values("delay", _tabulate("delay", given, graph), _LONGEST)
    for value in table[table % 1 != 0][:1]:
        raise ArgumentError(
            f"delay has the value {value}, but counts whole steps; round it, or pass a latency in "
            "seconds to network="
        )
    return table.astype(np.int64)


def _tabulate(name: str, given: Any, graph: Topology) -> Array:
    """Return a table (steps, edges), or (1, 1) for a number."""
    n = graph.size
    receivers, senders = graph._edge_ends
    if hasattr(given, "todok") and given.shape == (n, n):
        given = {key: value for key, value in given.todok().items() if key[0] != key[1]}
    elif isinstance(given, Mapping) and given and graph.labels != tuple(range(n)):
        raise ArgumentError(
            f"{name} is a dict, whose keys could be ranks or the labels of {graph.name}; pass a "
            "DataFrame with the labels, or an array or a sparse matrix in the order of graph.labels"
        )
    if not isinstance(given, Mapping):
        table = _read_array(name, _align(name, given, graph, square=True), (n, n))
        if not np.ndim(given):
            return table
        on_links = table[:, receivers * n + senders]
        count = np.count_nonzero(table) - np.count_nonzero(table[:, :: n + 1])
        if not on_links.any() and 0 < count == np.count_nonzero(table[:, senders * n + receivers]):
            raise ArgumentError(
                f"{name} has values only on the reverses of the links of {graph.name}; entry "
                "[i, j] belongs to the link from j to i, as in W, so pass the transpose"
            )
        return on_links
    numbers = {pair: edge for edge, pair in enumerate(zip(receivers, senders, strict=True))}
    columns = {key: _read_array(f"{name}[{key}]", value, ())[:, 0] for key, value in given.items()}
    steps = max(map(len, columns.values()), default=1)
    table = np.zeros((steps, len(numbers)))
    for key, column in columns.items():
        if key not in numbers:
            raise ArgumentError(
                f"{name} has the key {key!r}, which is no link of {graph.name}; (i, j) is the link "
                "from rank j to rank i, as in W"
            )
        if len(column) not in (1, steps):
            raise ArgumentError(
                f"{name}[{key}] has {len(column)} steps, and another link has {steps}; give all "
                "links the same number of steps, or one number"
            )
        table[:, numbers[key]] = column
    return table


def _align(name: str, given: Any, graph: Topology, *, square: bool = False) -> Any:
    """Return a pandas object in the order of the graph's labels, and any other value as it is."""
    if not hasattr(given, "iloc"):
        return given
    for axis in range(0 if square else given.ndim - 1, given.ndim):
        names = [*given.axes[axis]]
        if len(names) == graph.size and {*names} == {*graph.labels}:
            given = given.reindex([*graph.labels], axis=axis)
        elif names != [*range(len(names))]:
            raise ArgumentError(
                f"{name} has the labels {listing(names, 4)}, but {graph.name} has "
                f"{listing(graph.labels, 4)}; use the same, or pass {name}.to_numpy()"
            )
    return given


def _read_array(name: str, given: Any, shape: tuple[int, ...]) -> Array:
    """Return a number, an array of a shape, or one such array per step, with a row for each."""
    try:
        array = np.asarray(given)
    except ValueError:  # the rows have different lengths
        array = np.array(None)
    fits = array.size and (not array.ndim or shape in (array.shape, array.shape[1:]))
    if array.dtype.kind not in "biuf" or not fits or isinstance(given, range):
        description = f"has the shape {array.shape}" if array.ndim else f"is {given!r:.60}"
        form = (
            f"an array of shape {shape}, or one for each step" if shape else "or one for each step"
        )
        raise ArgumentError(
            f"{name} {description}; pass a number, {form}. A range is only valid as the whole delay"
        )
    return array.reshape(-1, math.prod(shape) if array.ndim else 1)


def _check_values(name: str, table: Array, most: float) -> Array:
    for value in table[~(np.isfinite(table) & (table >= 0) & (table <= most))][:1]:
        raise ArgumentError(f"{name} has the value {value}; pass finite numbers from 0 to {most}")
    return table.astype(float)


def _describe(name: str, table: Array | range) -> str:
    """Return an argument as a part of the network's name, which a resume compares."""
    if isinstance(table, range):
        return f"{name}={table}"
    if table.size == 1:
        return "" if table.item() == (name == "active") else f"{name}={table.item():.12g}"
    return f"{name}=table {zlib.crc32(table.tobytes()):08x}"


def _advise_of_dead_links(links: Links, name: str) -> None:
    """Advise of links that never deliver, if they split the graph or freeze a neighbor's value."""
    receivers, senders = links.graph._edge_ends
    sends = np.broadcast_to(links.active.any(0) | links.idle_sends, links.graph.size)
    delivers = sends[senders] & (links.loss < 1).any(0)
    if delivers.all():
        return
    from scipy.sparse.csgraph import connected_components  # slow to import

    left = to_matrix(Edges(links.graph.size, receivers[delivers], senders[delivers]), 1.0, 1.0)
    if (parts := connected_components(left, directed=False)[0]) > 1:
        warn(Advice(f"{name} has {parts} parts between which no message ever arrives"))
    elif "newest" in links.rules and (links.loss == 1).all(0).any():
        substitute = "the first one" if links.initial is None else "the initial value"
        advice = (
            f"{name} has links that lose every message, so their receivers use {substitute} "
            "forever; remove them from the graph, or use receive='self'"
        )
        warn(Advice(advice))
