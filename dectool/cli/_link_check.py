"""The output of ``dectool doctor --join``, and the options that it shares with ``status``."""

from __future__ import annotations

from dataclasses import asdict
from typing import TYPE_CHECKING, Annotated

from dectool._utils._optional import require
from dectool._utils._text import duration, format_rate, format_table
from dectool.backends.elastic._ranges import format_ranges
from dectool.cli._elastic import parse_backend
from dectool.cli._errors import print_message
from dectool.cli._options import make_option
from dectool.cli._output import console, print_verdict
from dectool.cli._tables import print_json

if TYPE_CHECKING:
    from dectool.backends.elastic._link_check import CheckedLink, LinkReport
    from dectool.backends.elastic._options import ElasticOptions

SiteBackend = Annotated[
    str | None,
    make_option(
        "SPEC",
        "With --join, this machine's options as for dectool run, such as "
        "elastic:address=203.0.113.4,ports=29401-29420.",
        "--backend",
    ),
]

_HEADINGS = (
    "host",
    "address",
    "ranks",
    "its ports",
    "ports back",
    "round trip",
    "to it",
    "from it",
)


def parse_site(backend: str | None, join: str) -> ElasticOptions:
    """Return the options that ``dectool run`` would have with this ``--backend`` and ``--join``."""
    site = parse_backend(backend, join, None)
    assert not isinstance(site, str)
    require("zmq", extra="elastic", purpose="--join")
    return site._options


def check_site(backend: str | None, join: str, sites: int, wait: float, as_json: bool) -> bool:
    """Check this machine's links to the other sites, print the result, and return if they work."""
    site = parse_site(backend, join)
    from dectool.backends.elastic._link_check import check_links

    report = check_links(site, sites, wait, lambda text: print_message("Note", text, "bold"))
    if as_json:
        print_json({**asdict(report), "works": not report.fixes})
    else:
        _show(report)
    return not report.fixes


def _show(report: LinkReport) -> None:
    lines = [] if report.store is None else [f"store at {report.join}: {report.store}"]
    if report.ports:
        lines.append(
            f"this machine: announces {report.address}, listens on {report.bind}, ports "
            f"{format_ranges(report.ports)}, {'with' if report.encrypt else 'without'} TLS"
        )
        rows = [_format_link(link, len(report.ports)) for link in report.links]
        lines += format_table([_HEADINGS, *rows], "<<<<<>>>")
    lines += [f"fix: {fix}" for fix in report.fixes]
    console().print("\n".join(lines), soft_wrap=True)
    print_verdict(not report.fixes, "The links work.", "The links have problems.")


def _format_link(link: CheckedLink, own_ports: int) -> list[str]:
    back = link.closed_back
    return [
        link.host,
        link.address,
        format_ranges(link.ranks) or "-",
        f"{len(link.ports) - len(link.closed)} of {len(link.ports)} open",
        "-" if back is None else f"{own_ports - len(back)} of {own_ports} open",
        "-" if link.round_trip is None else duration(link.round_trip),
        *("-" if rate is None else format_rate(rate) for rate in (link.sent, link.received)),
    ]
