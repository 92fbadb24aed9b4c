"""The ``sites`` and ``wan`` arguments of a fabric."""

from __future__ import annotations

import itertools
from collections.abc import Mapping, Sequence
from typing import Any

from dectool._utils._text import nearest
from dectool.errors import ArgumentError, ArgumentTypeError
from dectool.sim import _values as values
from dectool.sim.fabric._graph import both_ways
from dectool.sim.fabric._link import Link, as_link
from dectool.sim.fabric._wiring import even_split

MAX_SITES = 256

Sites = tuple[str, ...] | dict[str, int] | None
Wan = Link | dict[tuple[str, str], Link] | None


def check_sites(sites: Any) -> Sites:
    """Return the names of the sites, or the number of nodes at each."""
    if sites is None:
        return None
    if not (isinstance(sites, Mapping) or values.is_list(sites)):
        raise ArgumentTypeError(
            f"sites={sites!r} must be a list of names, or map names to numbers of nodes"
        )
    if not 1 <= len(sites) <= MAX_SITES:
        raise ArgumentError(f"sites has {len(sites)} entries; expected 1 to {MAX_SITES}")
    names = tuple(values.text("sites: name", name) for name in sites)
    if isinstance(sites, Mapping):
        return {name: values.count(f"sites.{name}", sites[name]) for name in names}
    if len(set(names)) < len(names):
        raise ArgumentError(
            f"sites={list(names)} repeats a name; map each name to its number of nodes instead"
        )
    return names


def check_wan(wan: Any, sites: Sites) -> Wan:
    """Return one link for all pairs of sites, or the link of each pair."""
    if wan is None:
        return None
    if sites is None:
        raise ArgumentError("wan connects sites, but there are none; add sites=['east', 'west']")
    names = list(sites)
    if values.is_list(wan):
        n = len(names)
        if len(wan) != n or not all(values.is_list(row) and len(row) == n for row in wan):
            raise ArgumentError(f"wan must be a {n} x {n} matrix, with a row for each site")
        pairs = itertools.permutations(range(n), 2)
        wan = {(names[i], names[j]): wan[i][j] for i, j in pairs if wan[i][j] is not None}
    if not isinstance(wan, Mapping) or not all(isinstance(key, tuple) for key in wan):
        return as_link("wan", wan)
    for pair in wan:
        if len(pair) != 2 or pair[0] == pair[1]:
            raise ArgumentError(f"wan has the key {pair!r}; expected a pair of different sites")
        for name in pair:
            if name not in sites:
                raise ArgumentError(f"wan: unknown site {name!r}; {nearest(str(name), names)}")
    return {pair: as_link(f"wan{list(pair)}", link) for pair, link in wan.items()}


def site_of_nodes(sites: Sites, nodes: int) -> list[str]:
    """Return the site of each node."""
    if sites is None:
        return [""] * nodes
    counts = list(sites.values()) if isinstance(sites, dict) else even_split(nodes, len(sites))
    if sum(counts) != nodes:
        raise ArgumentError(
            f"sites has {sum(counts)} nodes in total, but nodes={nodes}; change one of them, or "
            "list only the names of the sites to spread the nodes evenly"
        )
    return [name for name, count in zip(sites, counts, strict=True) for _ in range(count)]


def wan_links(wan: Wan, site_of: Sequence[str]) -> dict[tuple[str, str], Link]:
    """Return the link of each ordered pair of sites that have nodes."""
    pairs = list(itertools.permutations(dict.fromkeys(site_of), 2))
    known = dict.fromkeys(pairs, wan) if isinstance(wan, Link) else both_ways(wan or {})
    for a, b in pairs:
        if (a, b) not in known:
            raise ArgumentError(f"wan has no route from {a!r} to {b!r}; add a link for this pair")
    return {pair: known[pair] for pair in pairs}
