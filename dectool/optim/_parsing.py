"""Parser of training strategies, such as ``diloco:every=50``."""

from __future__ import annotations

import dataclasses
import functools
import re
from typing import Any

from dectool import algorithms, optim
from dectool._runtime._file_objects import find_named, names_file
from dectool._utils import _spec, _units as units
from dectool._utils._spec import Convert, parse_spec, parse_value, plain
from dectool._utils._text import nearest
from dectool._utils._warnings import advise
from dectool.errors import ArgumentError
from dectool.topology._parsing import parse_topology

_HALVES = ("fp16", "bf16")
_SIZE = re.compile(r"[\d.]+\s*[kmg]i?b", re.IGNORECASE)


def parse_strategy(text: str, ranks: int, nodes: int) -> Any:
    """Parse a strategy specification; a name that is not a strategy's selects an algorithm.

    Accepts the ``options`` that a plan prints. "ddp" is an alias of "allreduce". Without a key,
    "fp16" and "bf16" set the compressor, and a size such as "25MB" sets the bucket size.

    Args:
        text: Such as "diloco:every=50" or "pernode:awc,topology=ring"; case and underscores in the
            name are ignored. "algorithms.atc" selects an algorithm that has a strategy's name.
            "FILE.py:NAME:OPTIONS" selects a user's class or object; an algorithm that is named so
            replaces the optimizer, and takes a missing ``lr`` from it.
        ranks: Number of ranks.
        nodes: Number of nodes, which is the size of a hierarchical strategy's topology.
    """
    if names_file(text):
        return _parse_own(text, ranks, nodes)
    classes: dict[str, Any] = {}
    for name, algorithm in algorithms.ALGORITHMS.items():
        classes[name.lower()] = algorithm
        classes[f"algorithms.{name.lower()}"] = algorithm
    # Strategies come second, so that they replace algorithms of the same name.
    for name in optim.__all__:
        kind = getattr(optim, name)
        if dataclasses.is_dataclass(kind) and issubclass(kind, optim.Strategy):  # type: ignore[arg-type]
            classes[name.lower()] = kind
    del classes["periodic"]  # a base class
    classes["ddp"] = optim.AllReduce
    written_name, _, rest = text.partition(":")
    name = plain(written_name).replace("_", "")
    # "fp16" alone is short for "ddp:fp16".
    if name in _HALVES:
        rest = f"{name},{rest}".rstrip(",")
        name = "ddp"
    if name not in classes:
        known = [key for key in classes if "." not in key]
        raise ArgumentError(
            f"strategy {written_name!r} is unknown; {nearest(name, known)} (name your own class "
            "as FILE.py:NAME)"
        )
    topology_size = nodes if classes[name] in (optim.PerNode, optim.Hierarchical) else ranks
    converters = _list_converters(topology_size, nodes)
    example = "diloco:every=50,lr=0.7"
    # A form lists the options of the class, and how to convert the text of each.
    form = _spec.derive_form(classes[name], _parse_optional, example, **converters)._replace(
        nests=True
    )
    rest = ",".join(map(_add_implied_key, _spec.split(rest, form.parameters)))
    return parse_spec("strategy", f"{name}:{rest}" if rest else name, {name: form})


def _list_converters(topology_size: int, nodes: int) -> dict[str, Convert]:
    """Return the parsers of the options that are more than a number or a word."""
    return {
        # The strategy between nodes sees each node as one rank.
        "between": functools.partial(parse_strategy, ranks=nodes, nodes=nodes),
        "topology": functools.partial(parse_topology, n=topology_size),
        "compressor": lambda spec: None if spec.lower() == "none" else spec.replace(";", ","),
        "bucket_bytes": lambda spec: round(units.size(spec)),
    }


def _parse_own(text: str, ranks: int, nodes: int) -> optim.Strategy:
    """Return the strategy of ``FILE.py:NAME:OPTIONS``."""
    named = find_named(text, (algorithms.Algorithm, optim.Strategy))
    converters = _list_converters(ranks, nodes)
    del converters["compressor"]  # unlike a built-in class, an own one may not take its text
    options = named.parse_options("strategy", converters)
    lr = named.parameters.get("lr") if issubclass(named.kind, algorithms.Algorithm) else None
    if lr is not None and lr.default is lr.empty and "lr" not in options:
        named.build(**options, lr=1.0)  # its errors name the options as they are written
        return optim.AsOptimizer(
            functools.partial(named.kind, **options) if options else named.kind
        )
    own = named.build(**options)
    if isinstance(own, optim.Strategy):
        return own
    strategy = optim.AsOptimizer(own)
    # A simulation's process passes this to its caller at once, and not after the run.
    advise(
        f"{named.label} runs as AsOptimizer, in place of the optimizer's step: the optimizer's "
        "learning rate, momentum, weight decay and scheduler have no effect, unless you leave out "
        "an lr that has no default"
    )
    return strategy


def has_own_code(strategy: object) -> bool:
    """Return whether a strategy is a specification with ``FILE.py:NAME`` in it."""
    return isinstance(strategy, str) and ".py:" in strategy


def split_candidate(text: str) -> tuple[str, str]:
    """Return the texts of a strategy and its topology; the path of a file may contain an "@".

    Example:
        >>> split_candidate("me@lab/method.py:Mine@ring"), split_candidate("awc")
        (('me@lab/method.py:Mine', 'ring'), ('awc', ''))
    """
    path, suffix, rest = text.rpartition(".py:")
    name, _, graph = rest.partition("@")
    return path + suffix + name, graph


def is_plain_ddp(strategy: object) -> bool:
    """Return whether a strategy is the specification "ddp", without options."""
    return isinstance(strategy, str) and plain(strategy.partition("@")[0].rstrip(":")) == "ddp"


def parse_candidate(text: str, ranks: int, nodes: int) -> tuple[Any, Any]:
    """Parse a specification such as "awc@ring" into a strategy and a topology or ``None``."""
    name, graph = split_candidate(text)
    return parse_strategy(name, ranks, nodes), parse_topology(graph, ranks) if graph else None


def _parse_optional(text: str) -> Any:
    return None if text.lower() == "none" else parse_value(text)


def _add_implied_key(item: str) -> str:
    """Put the key in front of an option that is only a half-precision type or a size."""
    if item.lower() in _HALVES:
        return f"compressor={item}"
    return f"bucket_bytes={item}" if _SIZE.fullmatch(item) else item
