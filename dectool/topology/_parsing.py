"""Parser of topologies, such as ``torus:4x4`` or ``erdos_renyi:0.3,seed=1``."""

from __future__ import annotations

import functools
import inspect
import math
import os
from collections.abc import Callable
from typing import Any, NamedTuple

from dectool import topology as graphs
from dectool._io._paths import expand_home
from dectool._utils._checks import check_index
from dectool._utils._spec import (
    Convert,
    Form,
    parse_bool,
    parse_float,
    parse_int,
    parse_spec,
    plain,
)
from dectool._utils._system import has_directory
from dectool.errors import ArgumentError

Graph = graphs.Topology | graphs.Schedule

_ENDINGS = {
    *(".csv", ".tsv", ".txt", ".dat", ".edges", ".edgelist", ".mtx", ".gml", ".graphml"),
    *(".net", ".graph", ".metis", ".col", ".gr"),
    *(".npy", ".npz", ".mat", ".gz", ".bz2", ".xz", ".zip"),
}
"""Suffixes of files that may hold a graph."""


def parse_topology(
    text: str, n: int | None, *, weights: str | None = None, default: int = 16
) -> Graph:
    """Parse a topology specification, or load the file that it names.

    Args:
        text: A name such as "ring", "torus:4x4" or "erdos_renyi:0.3,seed=1", or the path of a file;
            a file with several matrices takes a colon and the name of one, and a text file may take
            one such as ":encoding=cp1252".
        n: Number of ranks, or ``None``.
        weights: Weight rule; ``weights=`` in ``text`` takes precedence.
        default: Number of ranks if neither ``n`` nor ``text`` sets it.

    Raises:
        ArgumentError: The topology is unknown, contradicts ``n``, or does not accept ``weights``.
        TopologyError: There is no such topology of that size.

    Example:
        >>> parse_topology("torus:2x4", None), parse_topology("star", 8).name
        (<Topology: 2 x 4 torus, 12 edges, metropolis_hastings, doubly stochastic>, 'star of 8')
    """
    file = _find_file(text)
    if file is not None:
        graph: Graph = graphs.load(file.path, weights=weights, key=file.key, encoding=file.encoding)
    elif weights is not None and _has_own_weights(text):
        raise ArgumentError(
            f"topology {text!r} defines its own weights, so weights={weights!r} has no effect; "
            "omit the weights"
        )
    else:
        context = {"n": default if n is None else n, "weights": weights}
        graph = parse_spec("topology", text, TOPOLOGIES, context)
    if n is not None and graph.size != n:
        raise ArgumentError(
            f"topology {text!r} has {graph.size} ranks, but n={n}; omit one of them"
        )
    return graph


class _GraphFile(NamedTuple):
    path: str
    key: str | None
    encoding: str | None = None


def _find_file(text: str) -> _GraphFile | None:
    """Return the file that ``text`` refers to, or ``None`` for a built-in topology.

    Raises:
        ArgumentError: ``text`` looks like a path, but the file does not exist.
    """
    text = expand_home(text)
    form = plain(text.partition(":")[0]) in TOPOLOGIES
    ending = os.path.splitext(text)[1].lower()
    if _is_file_or_pipe(text) and (not form or ending in _ENDINGS):
        return _GraphFile(text, None)
    path, colon, key = text.rpartition(":")
    if colon and not form and _is_file_or_pipe(path):
        if key.startswith("encoding="):
            return _GraphFile(path, None, key.removeprefix("encoding="))
        return _GraphFile(path, key)
    if not form and (ending in _ENDINGS or has_directory(text)):
        raise ArgumentError(f"topology {text!r}: there is no such file")
    return None


def _is_file_or_pipe(path: str) -> bool:
    """Return whether a path is a file or a pipe, such as that of a shell's <(command)."""
    return os.path.exists(path) and not os.path.isdir(path)


def takes_weights(text: str) -> bool:
    """Return whether a topology specification accepts a weight rule.

    Example:
        >>> takes_weights("ring"), takes_weights("base_k:2"), takes_weights("star:weights=uniform")
        (True, False, False)
    """
    if _find_file(text) is not None:
        return True
    name, _, rest = text.partition(":")
    known = plain(name) in TOPOLOGIES
    return known and not _has_own_weights(text) and "weights=" not in rest


def _has_own_weights(text: str) -> bool:
    """Return whether a topology fixes its own weights."""
    form = TOPOLOGIES.get(plain(text.partition(":")[0]))
    return form is not None and "weights" not in form.context


def _parse_sides(text: str) -> tuple[int, int]:
    rows, by, columns = text.lower().partition("x")
    if not (by and rows.isdecimal() and columns.isdecimal()):
        raise ArgumentError(f"{text!r} must be ROWSxCOLUMNS")
    return int(rows), int(columns)


def _build(make: Callable[..., Graph], weights: str | None = None, **own: Any) -> Graph:
    """Call a constructor, which keeps its default weights unless a rule is given."""
    return make(**own) if weights is None else make(weights=weights, **own)


def _build_from_sides(make: Callable[..., Graph]) -> Callable[..., Graph]:
    def build(n: int, sides: tuple[int, int] | None = None, **weights: str) -> Graph:
        return make(*(_factor_near_square(n) if sides is None else sides), **weights)

    return build


def _factor_near_square(n: int) -> tuple[int, int]:
    rows = next((r for r in range(math.isqrt(max(n, 1)), 0, -1) if n % r == 0), 1)
    return rows, n // rows


def _hypercube(n: int, dimension: int | None = None, **weights: str) -> Graph:
    return graphs.hypercube(_find_dimension(n) if dimension is None else dimension, **weights)


def _one_peer_hypercube(n: int) -> Graph:
    return graphs.one_peer_hypercube(_find_dimension(n, ", or base_k, which takes any n"))


def _find_dimension(n: int, alternative: str = "") -> int:
    dimension = max(n, 1).bit_length() - 1
    if n != 1 << dimension:
        raise ArgumentError(
            f"a hypercube has 2^d ranks, but n={n}; use {1 << dimension} or {2 << dimension}"
            f"{alternative}"
        )
    return dimension


def _build_from_graph(make: Callable[..., Graph], *, copies: bool = False) -> Callable[..., Graph]:
    """Return a builder that derives a topology from the one in its ``graph`` parameter."""

    def build(n: int, graph: str, **own: Any) -> Graph:
        size = n // max(1, own["copies"]) if copies else n
        base = parse_topology(graph, None, default=size)
        if not isinstance(base, graphs.Topology):
            raise ArgumentError(f"it needs a fixed graph, but {graph} is time-varying")
        return make(base, **own)

    return build


def _stochastic_block(n: int, blocks: int = 2, **own: Any) -> Graph:
    check_index("blocks", blocks, 1)
    sizes = [n * (b + 1) // blocks - n * b // blocks for b in range(blocks)]
    return graphs.stochastic_block(sizes, **own)


def _margulis(n: int, side: int | None = None, **weights: str) -> Graph:
    side = math.isqrt(max(n, 1)) if side is None else side
    return graphs.margulis(side, **weights)


def _make_sized_form(
    make: Callable[..., Graph], example: str, *required: str, **parameters: Convert
) -> Form:
    """Return the syntax of a graph whose own parameters determine its size."""
    return _make_graph_form(make, example, *required, **parameters)._replace(context=("weights",))


def _make_graph_form(
    make: Callable[..., Graph], example: str, *required: str, **parameters: Convert
) -> Form:
    read: dict[str, Convert] = {**parameters, "weights": plain}
    return Form(make, read, example, required, ("n", "weights"))


def _make_schedule_form(
    make: Callable[..., Graph], example: str, *required: str, **parameters: Convert
) -> Form:
    """Return the syntax of a schedule over the edges of a graph, which takes no weights."""
    read: dict[str, Convert] = {"graph": str, **parameters}
    return Form(_build_from_graph(make), read, example, ("graph", *required), ("n",))


def _derive_forms() -> dict[str, Form]:
    """Derive the syntax of every topology constructor that takes ``n`` from its signature."""
    forms = {}
    for name in graphs.__all__:
        make = getattr(graphs, name)
        if not inspect.isfunction(make):
            continue
        signature = inspect.signature(make)
        size, *given = signature.parameters.values()
        if size.name != "n" or signature.return_annotation not in ("Topology", "Schedule"):
            continue
        kinds = {one.name: str(one.annotation).partition(" ")[0] for one in given}
        own = {key: kind for key, kind in kinds.items() if kind in _READ}
        weighted = "weights" in kinds
        required = tuple(one.name for one in given if one.default is one.empty)
        if not own.keys() >= set(required):
            continue
        values = [_SAMPLES[own[key]] for key in required]
        values += ["seed=1"] if "seed" in own else []
        read = {key: _READ[kind] for key, kind in own.items()}
        forms[name] = Form(
            make,
            {**read, "weights": plain} if weighted else read,
            f"{name}:{','.join(values)}" if values else name,
            required,
            ("n", "weights") if weighted else ("n",),
        )
    return forms


_READ: dict[str, Convert] = {"int": parse_int, "float": parse_float, "bool": parse_bool}
_SAMPLES = {"int": "4", "float": "0.5", "bool": "true"}

_FORMS = {
    **_derive_forms(),
    "grid": _make_graph_form(_build_from_sides(graphs.grid), "grid:4x4", sides=_parse_sides),
    "torus": _make_graph_form(_build_from_sides(graphs.torus), "torus:4x4", sides=_parse_sides),
    "hypercube": _make_graph_form(_hypercube, "hypercube:4", dimension=parse_int),
    "one_peer_hypercube": Form(_one_peer_hypercube, {}, "one_peer_hypercube", context=("n",)),
    "inner_outer_ring": Form(
        _build_from_sides(graphs.inner_outer_ring),
        {"sides": _parse_sides},
        "inner_outer_ring:4x4",
        (),
        ("n",),
    ),
    "inner_outer_exponential": Form(
        _build_from_sides(graphs.inner_outer_exponential),
        {"sides": _parse_sides},
        "inner_outer_exponential:4x4",
        context=("n",),
    ),
    "named": _make_sized_form(graphs.named, "named:moebius_kantor", "name", name=plain),
    "paley": _make_sized_form(graphs.paley, "paley:13", "p", p=parse_int),
    "complete_bipartite": _make_graph_form(
        _build_from_sides(graphs.complete_bipartite), "complete_bipartite:8x8", sides=_parse_sides
    ),
    "barbell": _make_sized_form(
        graphs.barbell, "barbell:7,2", "clique", clique=parse_int, between=parse_int
    ),
    "margulis": _make_graph_form(_margulis, "margulis:4", side=parse_int),
    "stochastic_block": _make_graph_form(
        _stochastic_block,
        "stochastic_block:0.8,0.2,blocks=2",
        *("p_in", "p_out"),
        p_in=parse_float,
        p_out=parse_float,
        blocks=parse_int,
        seed=parse_int,
    ),
    "random_lift": _make_graph_form(
        _build_from_graph(graphs.random_lift, copies=True),
        "random_lift:complete,copies=4",
        *("graph", "copies"),
        graph=str,
        copies=parse_int,
        seed=parse_int,
    ),
    "random_matching": _make_schedule_form(
        graphs.random_matching, "random_matching:complete,seed=1", seed=parse_int
    ),
    "random_pair": _make_schedule_form(graphs.random_pair, "random_pair:ring", seed=parse_int),
    "random_broadcast": _make_schedule_form(
        graphs.random_broadcast,
        "random_broadcast:ring,gamma=0.5",
        gamma=parse_float,
        seed=parse_int,
    ),
    "matcha": _make_schedule_form(
        graphs.matcha, "matcha:torus,budget=0.5", "budget", budget=parse_float, seed=parse_int
    ),
    "failing_links": _make_graph_form(
        _build_from_graph(graphs.failing_links),
        "failing_links:torus,p=0.2",
        *("graph", "p"),
        graph=str,
        p=parse_float,
        seed=parse_int,
    ),
    "b_connected": _make_graph_form(
        _build_from_graph(graphs.b_connected),
        "b_connected:ring,window=2",
        *("graph", "window"),
        graph=str,
        window=parse_int,
        seed=parse_int,
    ),
    "laplacian_sequence": _make_schedule_form(
        graphs.laplacian_sequence, "laplacian_sequence:torus"
    ),
}
TOPOLOGIES = {
    name: form._replace(make=functools.partial(_build, form.make), keyword_only=("weights",))
    for name, form in _FORMS.items()
}
"""Syntax of each topology, by name."""


def parse_worker_topology(text: str | None) -> Callable[[int], Graph] | None:
    """Return a function of the number of FSDP's workers, which only the script decides."""
    return None if text is None else functools.partial(parse_topology, text)
