"""Short, distinct labels for figures. Keys and tables keep the full names."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from dectool.plotting._axes import escape_text

_TOPOLOGY = re.compile(r"<Topology: (.+?), \d+ (?:directed )?edges, (.+?), \w+ stochastic>")
_GRAPH = re.compile(r"<(?:Topology|Schedule): (.+?(?:stochastic|period|period \d+))>")
_LONGEST = 40
"""Most characters of a value in a label."""


def shorten_labels(texts: Iterable[str]) -> list[str]:
    """Shorten the reprs of graphs in some texts, as far as different texts stay different.

    A comparison stores a graph under its repr if another one has the same name.

    Example:
        >>> shorten_labels(["<Topology: ring of 5, 5 edges, lazy, doubly stochastic>", "star"])
        ['ring of 5, lazy', 'star']
    """
    texts = [*map(escape_text, texts)]  # before they are joined, which could pair two dollar signs
    for shorter in ([_TOPOLOGY.sub(r"\1, \2", text) for text in texts], texts):
        labels = [_GRAPH.sub(r"\1", text) for text in shorter]
        if len(set(labels)) == len(set(texts)):
            return labels
    return texts


def name_value(name: str, text: str) -> str:
    r"""Return "name=text", or only a label that is an equation itself.

    Example:
        >>> name_value("noise", "10"), name_value("noise", "$s = 10$")
        ('noise=10', '$s = 10$')
    """
    return text if "$" in text and "=" in text else f"{name}={text}"


def distinguish_labels(curves: Sequence[tuple[str, Mapping[str, Any]]]) -> list[str]:
    """Label curves by name; equal names get the settings that differ, or else a number.

    Example:
        >>> distinguish_labels([("A", {"lr": 1}), ("A", {"lr": 2}), ("B", {}), ("B", {})])
        ['A, lr=1', 'A, lr=2', 'B', 'B (2)']
    """
    described = [(name, _format_settings(settings)) for name, settings in curves]
    texts: list[str] = []
    labels = []
    for name, own in described:
        others = [settings for other, settings in described if other == name]
        varied = [key for key in own if any(other.get(key) != own[key] for other in others)]
        text = ", ".join([name, *(f"{key}={own[key]}" for key in varied)])
        labels.append(f"{text} ({texts.count(text) + 1})" if text in texts else text)
        texts.append(text)
    return labels


def _format_settings(settings: Mapping[str, Any]) -> dict[str, str]:
    """Return the values as text, without long ones and those that show only an address."""
    texts = {
        key: f"{value:g}" if isinstance(value, float) else str(value)
        for key, value in settings.items()
    }
    return {k: text for k, text in texts.items() if len(text) <= _LONGEST and " at 0x" not in text}
