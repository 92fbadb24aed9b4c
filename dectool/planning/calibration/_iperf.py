"""Reads the output of iperf3, as JSON or as text."""

from __future__ import annotations

import math
import re
from typing import Any

from dectool.errors import DataError
from dectool.planning.calibration._records import Throughput

_LEAST_LOSS = 1.0
"""Percentage of lost UDP packets from which the link, not the sender, has limited the rate."""

RESULT = re.compile("(bits|Bytes)/sec|iperf3: error")
_CONNECTED = re.compile(r"local (\S+) port \d+ connected to (\S+) port")
_TOTAL = re.compile(
    r"\[\s*(SUM|\d+)\](?:\[([RT]X)-[CS]\])?\s+[\d.]+-\s*[\d.]+\s+sec\s.*?(\d+\.?\d*)\s+([KMGT]?)"
    r"(bits|Bytes)/sec(.*)receiver"
)


def read_text(file: str, text: str) -> list[Throughput]:
    """Return the received throughput of each test in the text that iperf3 prints."""
    tests: list[tuple[int, list[str]]] = [(1, [])]
    for number, line in enumerate(text.split("\n"), 1):
        if re.search("Connecting to host|Accepted connection", line):
            tests.append((number, []))
        tests[-1][1].append(line)
    return [
        _read_test(f"{file}:{number}", "\n".join(lines))
        for number, lines in tests
        if any(map(RESULT.search, lines))
    ]


def _read_test(where: str, text: str) -> Throughput:
    """Translate a test to the entries of its JSON, so that it has the same checks."""
    totals = list(_TOTAL.finditer(text))
    if error := re.search("iperf3: error - (.*)", text):
        return read_json(where, {"error": error[1].strip()})
    if not totals:
        raise DataError(
            f"{where}: the test has no line that ends in 'receiver'; use the whole output of "
            "iperf3 -c HOST -P 8"
        )
    rates, ends = [], _CONNECTED.findall(text)
    for direction in dict.fromkeys(total[2] for total in totals):
        sums = [one for one in totals if one[2] == direction and one[1] == "SUM"]
        flows = [one for one in totals if one[2] == direction and one[1] != "SUM"]
        rates.append(sum(map(_bits, sums[-1:] or flows)))
    streams = len(ends) // len(rates) or len(flows) or 2
    if not sums and len(flows) < streams:
        raise DataError(f"{where}: the test is truncated in its summary; run it again")
    lost = re.search(r"\((\d+\.?\d*(?:e[+-]?\d+)?)%\)", totals[-1][6])
    start = {
        "test_start": {"protocol": "UDP" if lost else "TCP", "num_streams": streams},
        "connected": [{"local_host": here, "remote_host": there} for here, there in ends],
    }
    end = {
        "sum": {"lost_percent": float(lost[1]) if lost else 0.0},
        "sum_received": {"bits_per_second": min(rates)},
    }
    return read_json(where, {"start": start, "end": end})


def _bits(total: re.Match[str]) -> float:
    """Return the rate of a line [bit/s]; the prefixes of bytes are binary."""
    power = " KMGT".index(total[4] or " ")
    return float(total[3]) * float(1000**power if total[5] == "bits" else 8 * 1024**power)


def read_json(where: str, document: Any) -> Throughput:
    """Return the received throughput of a test; the lower one if it ran in both directions."""
    if document.get("error"):
        raise DataError(f"{where}: iperf3 failed with {document['error']!r}; run it again")
    start, end = document["start"], document["end"]
    settings = start.get("test_start", {})
    for connection in start.get("connected", ())[:1]:
        host = connection.get("remote_host")
        if host is not None and host == connection.get("local_host"):
            raise DataError(f"{where}: {host} sent to itself; run iperf3 between two nodes")
    udp = settings.get("protocol") == "UDP"
    lost = end["sum"].get("lost_percent", 0) if udp else 0
    paced = settings.get("target_bitrate") or settings.get("fqrate")
    if lost < _LEAST_LOSS if udp else paced:
        raise DataError(
            f"{where}: the test sent at a fixed rate, which does not show the link's limit; run "
            "iperf3 -c HOST -P 8 -J, without -u, -b and --fq-rate"
        )
    if udp and "sum_received" not in end:
        bits = end["sum"]["bits_per_second"] * (1 - lost / 100)
    else:
        # The sender also counts what is still in its buffers, up to half as much again.
        sums = end["sum_received"], end.get("sum_received_bidir_reverse", end["sum_received"])
        bits = min(one["bits_per_second"] for one in sums)
    if not 0 < bits < math.inf:
        raise DataError(f"{where}: the test received nothing; use the output of the client")
    trips = [stream.get("sender", {}).get("min_rtt") for stream in end.get("streams", ())]
    latency = min((trip / 2e6 for trip in trips if trip), default=None)
    return Throughput(bits / 8, int(settings.get("num_streams", 1)), latency, where)
