"""The ``sites``, ``wan`` and ``uplink`` arguments of a fabric."""

from __future__ import annotations

import itertools
from collections.abc import Collection, Mapping, Sequence
from typing import Any

from dectool._utils._text import nearest
from dectool.errors import ArgumentError, ArgumentTypeError
from dectool.sim import _validation as values
from dectool.sim.fabric._graph import both_ways
from dectool.sim.fabric._link import KEYS, Link, as_link
from dectool.sim.fabric._wiring import even_split

MAX_SITES = 256

Sites = tuple[str, ...] | dict[str, int] | None
Wan = Link | dict[tuple[str, str], Link] | None
Uplink = Link | dict[str, Any] | None
"""A link, the links "up" and "down", or one of those for each site."""

_DIRECTIONS = ("up", "down")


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


def check_uplink(uplink: Any, sites: Sites) -> Uplink:
    """Return one uplink for all sites, or that of each site."""
    if uplink is None:
        return None
    if sites is None:
        raise ArgumentError("uplink connects sites, but there are none; add sites=['east', 'west']")
    if not is_per_site(uplink, sites):
        return _check_directions("uplink", uplink)
    with values.prefix_errors("uplink"):
        values.check_keys(uplink, [*sites, *_DIRECTIONS, *KEYS])
    if others := [key for key in uplink if key not in sites]:
        raise ArgumentError(
            f"uplink mixes the names of sites with {others[0]!r}; move that into each site's entry"
        )
    for name in sites:
        if name not in uplink:
            raise ArgumentError(
                f"uplink has no entry for the site {name!r}; add one, or give one link for all"
            )
    return {name: _check_directions(f"uplink.{name}", uplink[name]) for name in sites}


def is_per_site(uplink: Any, sites: Sites) -> bool:
    """Return whether the keys of an uplink name sites, and not directions or a link's arguments."""
    if not isinstance(uplink, Mapping):
        return False
    return set(uplink) == set(sites or ()) or not set(uplink) <= {*_DIRECTIONS, *KEYS}


def _check_directions(key: str, given: Any) -> Link | dict[str, Link]:
    if values.is_list(given):
        raise ArgumentTypeError(
            f"{key}={given!r} must not be a list; name the directions, as in "
            "{'up': '110Mbps', 'down': '500Mbps'}, or map the name of each site to its link"
        )
    if not isinstance(given, Mapping) or given.keys().isdisjoint(_DIRECTIONS):
        return as_link(key, given)
    if set(given) != set(_DIRECTIONS):
        raise ArgumentError(
            f"{key} has the keys {list(given)}; give a link for each of 'up' and 'down', as in "
            "{'up': '110Mbps', 'down': '500Mbps'}, or one link for both"
        )
    return {way: as_link(f"{key}.{way}", given[way]) for way in _DIRECTIONS}


def select_links(arguments: Mapping[str, Any], sites: Collection[str]) -> dict[str, Any]:
    """Return those of ``wan`` and ``uplink`` that name sites, reduced to some of the sites."""
    before = check_sites(arguments["sites"])
    wan = check_wan(arguments.get("wan"), before)
    uplink = check_uplink(arguments.get("uplink"), before)
    selected: dict[str, Any] = {}
    if isinstance(wan, dict):
        selected["wan"] = {pair: link for pair, link in wan.items() if set(pair) <= set(sites)}
    if isinstance(uplink, dict) and is_per_site(uplink, before):
        selected["uplink"] = {name: link for name, link in uplink.items() if name in sites}
    if selected:
        with values.prefix_errors("sites"):
            values.check_keys(sites, arguments["sites"])
    return selected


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
            fix = "add a link for this pair"
            if wan is None:
                fix += ", or give each site an uplink"
            raise ArgumentError(f"wan has no route from {a!r} to {b!r}; {fix}")
    return {pair: known[pair] for pair in pairs}


def list_uplinks(uplink: Uplink, sites: Sites) -> dict[str, tuple[Link, Link]]:
    """Return the link out of each site and the link into it; nothing without an uplink."""
    if uplink is None or sites is None:
        return {}
    by_site: Any = uplink if is_per_site(uplink, sites) else dict.fromkeys(sites, uplink)
    return {
        name: (link, link) if isinstance(link, Link) else (link["up"], link["down"])
        for name, link in by_site.items()
    }
