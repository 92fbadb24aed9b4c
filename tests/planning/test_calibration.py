"""Calibration from logs in every layout, and from a measurement of a known network."""

from __future__ import annotations

import gzip
import json
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import dectool
from dectool import calibrate, sim
from dectool.errors import ArgumentError, DataError

SIZES = [4**k * 1024 for k in range(11)]
HEADERS = {
    2017: "# bytes N type op time algbw busbw res time algbw busbw res",
    2019: "# size count type redop time algbw busbw error time algbw busbw error",
    2022: "# size count type redop root time algbw busbw #wrong time algbw busbw #wrong",
    2025: "# size count type redop root" + " time algbw busbw #wrong" * 2 + " timestamp",
    2026: "# size count type redop root" + " time algbw busbw #wrong i_min i_max i_p99 i_cv%" * 2,
}
Write = Callable[..., Path]


def seconds(size: int, rate: float = 1e10) -> float:
    return round(50e-6 + size / rate, 6)


def log(
    operation: str = "allreduce",
    nodes: int = 2,
    ranks: int = 4,
    year: int = 2022,
    rate: float = 1e10,
) -> str:
    n = nodes * ranks
    ratio = {"allreduce": 2 - 2 / n, "sendrecv": 1, "broadcast": 1}.get(operation, 1 - 1 / n)
    lines = ["# nThread 1 nGpus 1 minBytes 1024 maxBytes 1073741824", "# Using devices"]
    for rank in range(n):
        process = {2017: "", 2019: "Pid 7 "}.get(year, "Group  0 Pid 7 ")
        lines.append(f"#  Rank {rank:2} {process}on gpu-{rank // ranks} device  0 [0x07] Tesla T4")
    old_send = operation == "sendrecv" and year == 2019
    lines.append(HEADERS[year].replace("redop ", "") if old_send else HEADERS[year])
    redop = "sum" if operation in ("allreduce", "sendrecv", "reduce_scatter") else "none"
    root = "" if year < 2022 else "0" if operation == "broadcast" else "-1"
    for size in SIZES:
        time = seconds(size, rate)
        shown = f"{time * 1e3:.3f}" if year == 2017 else f"{time * 1e6:.1f}"
        group = f"{shown} {size / time / 1e9:.2f} {ratio * size / time / 1e9:.2f}"
        right = "0" if year >= 2022 else "2e-07"
        in_place = "N/A" if operation in ("sendrecv", "alltoall") else right
        more = " 1.0 2.0 2.0 0.5" * (year == 2026)
        lines.append(
            f"{size:12} {size // 4:12} float {'' if old_send else redop} {root} "
            f"{group} {right}{more} {group} {in_place}{more}"
            + " 2025-10-01 12:00:00"
            * (year == 2025)
        )
    return "\n".join([*lines, "# Out of bounds values : 0 OK", "# Avg bus bandwidth : 1.0", ""])


def iperf(gigabits: float = 8.0, streams: int = 1, **more: Any) -> str:
    end = {
        "streams": [{"sender": {"min_rtt": 400, "mean_rtt": 9000}}],
        "sum_sent": {"bits_per_second": 1.5e9 * gigabits},
        "sum_received": {"bits_per_second": 1e9 * gigabits},
    }
    start = {"test_start": {"protocol": "TCP", "num_streams": streams}}
    return json.dumps({"start": start, "intervals": [], "end": end} | more, indent=1)


@pytest.fixture
def write(tmp_path: Path) -> Write:
    def to_file(content: str | bytes, name: str = "") -> Path:
        path = tmp_path / (name or f"{len(list(tmp_path.iterdir()))}.log")
        path.write_bytes(content.encode() if isinstance(content, str) else content)
        return path

    return to_file


def assert_is_the_allreduce(fabric: sim.Fabric) -> None:
    (table,) = fabric.collectives
    assert (table.operation, fabric.node_sizes) == ("allreduce", (4, 4))
    np.testing.assert_allclose(table.times, [(size, seconds(size)) for size in SIZES], rtol=1e-5)


@pytest.mark.parametrize("year", HEADERS)
def test_every_layout_gives_the_same_times(write: Write, year: int) -> None:
    assert_is_the_allreduce(calibrate(write(log(year=year))))


def prefixed(prefix: str) -> Callable[[str], str]:
    return lambda text: "".join(prefix + line for line in text.splitlines(keepends=True))


INFO = "gpu-0:12:34 [0] NCCL INFO Connected all rings\n"
FORMS: dict[str, Callable[[str], str | bytes]] = {
    "srun": prefixed(" 0: "),
    "mpirun": prefixed("[1,0]<stdout>:"),
    "kubectl": prefixed("2025-01-02T03:04:05.678Z "),
    "pasted": lambda text: text.replace("# ", "").replace("  ", "\xa0 "),
    "windows": lambda text: text.replace("\n", "\r\n").encode("utf-8-sig"),
    "gzip": lambda text: gzip.compress(text.encode()),
    "debug in rows": lambda text: text.replace(" -1 ", f" -1{INFO}{INFO} "),
    "debug, prefixed": lambda text: prefixed("0: ")(text.replace("float ", f"float{INFO} ")),
    "late rank": lambda text: re.sub(r"(#  Rank  7.*\n)(.*\n)", r"\2\1", text),
    "job output": lambda text: f"Loading module cuda\n8\n+ mpirun -np 8 ./bench\n{text}done\n12\n",
    "twice": lambda text: text + text,
    "empty size": lambda text: text.replace(
        "#wrong\n", "#wrong\n 0 0 float sum -1 0.2 0.00 0.00 0 0.2 0.00 0.00 0\n"
    ),
}


@pytest.mark.parametrize("form", FORMS)
def test_logs_are_read_as_users_have_them(write: Write, form: str) -> None:
    assert_is_the_allreduce(calibrate(write(FORMS[form](log()))))


def test_a_log_from_powershell_needs_its_encoding(write: Write) -> None:
    path = write(log().encode("utf-16"))
    with pytest.raises(DataError, match=r"encoding= \(--encoding"):
        calibrate(path)
    assert_is_the_allreduce(calibrate(path, encoding="utf-16"))


def test_json_of_nccl_tests(write: Write) -> None:
    def result(size: int) -> dict[str, Any]:
        rate = size / seconds(size) / 1e9
        group = {"time": seconds(size) * 1e6, "alg_bw": rate, "bus_bw": 1.75 * rate, "nwrong": 0}
        return {
            "size": size,
            "redop": "sum",
            "root": " -1",
            "out_of_place": None,
            "in_place": group,
        }

    devices = [{"rank": k, "hostname": f"h{k // 4}", "device_info": "T4"} for k in range(8)]
    document = {"version": 1, "config": {"devices": devices}, "results": [*map(result, SIZES)]}
    assert_is_the_allreduce(calibrate(write(json.dumps(document))))


@pytest.mark.parametrize("ranks", [1, 4])
def test_operations_are_recognized_without_their_names(write: Write, ranks: int) -> None:
    names = ["allreduce", "allgather", "reduce_scatter", "alltoall"]
    text = "".join(log(name, ranks=ranks) for name in [*names, "sendrecv", "broadcast"])
    with pytest.warns(RuntimeWarning, match=r"0\.log:\d+: broadcast does not calibrate"):
        fabric = calibrate(write(text))
    assert [table.operation for table in fabric.collectives] == names
    assert "nic" not in (fabric.assumed or {})


@pytest.mark.parametrize("year", [2019, 2022])
def test_sends_and_collectives_take_their_own_times(write: Write, year: int) -> None:
    logs = write(log(ranks=1, nodes=4)), write(log("sendrecv", 4, 1, year, rate=4e9))
    fabric = sim.Fabric.load(calibrate(*logs).save(write("", "cluster.toml")))
    x = np.ones(SIZES[5] // 8)

    def send(comm: Any) -> None:
        comm.sendrecv(x, (comm.rank + 1) % 4, (comm.rank - 1) % 4)

    assert dectool.run(send, network=fabric).time == pytest.approx(seconds(SIZES[5], 4e9))
    reduced = dectool.run(lambda comm: comm.allreduce(x), network=fabric)
    assert reduced.time == pytest.approx(seconds(SIZES[5]))
    assert fabric.collectives[0].source == f"{logs[0]}:1"
    assert fabric.collectives[0].error < 0.01


def test_what_is_not_measured_is_flagged(write: Write) -> None:
    notes = "\n".join(calibrate(write(log())).replace(nodes=16).caveats())
    for flag in ("nic is assumed", "intra_node is", "codec is", "from 2 x 4 to 16 x 4"):
        assert flag in notes


def test_ranks_follow_from_the_bus_bandwidth_if_their_lines_are_missing(write: Write) -> None:
    path = write(re.sub(r"#  Rank.*\n", "", log()))
    assert_is_the_allreduce(calibrate(path, ranks_per_node=4))
    with pytest.raises(DataError, match=r"0\.log:4: the Rank lines .* --ranks-per-node"):
        calibrate(path)


def test_iperf_gives_the_received_rate_of_one_and_of_many_connections(write: Write) -> None:
    fabric = calibrate([write(iperf(2.0) + "\n" + iperf(8.0, streams=8))], ranks_per_node=2)
    assert (fabric.nic.capacity, fabric.nic.flow_capacity) == (1e9, 2.5e8)
    assert (fabric.nic.latency, fabric.node_sizes) == (pytest.approx(200e-6), (2, 2))
    events = [{"event": key, "data": data} for key, data in json.loads(iperf()).items()]
    assert calibrate(write("\n".join(map(json.dumps, events)))).nic.capacity == 1e9


def first_lines(text: str, count: int) -> str:
    return "".join(text.splitlines(keepends=True)[:count])


BAD = {
    "cut row": (first_lines(log(), 15)[:-20], "15: the row is incomplete"),
    "cut size": (first_lines(log(), 15) + "   2621", "16: the row is incomplete"),
    "no rows": (first_lines(log(), 11), "1: the test has no results"),
    "one size": (first_lines(log(), 12) + "# Avg bus bandwidth : 1", "1: the test has only one"),
    "edited time": (log().replace(" 155.0 ", " 15.5 ", 1), "17: .* contradict the algbw"),
    "wrong sums": (log().replace(" 0\n", " 3\n", 1), "12: the test reports wrong results"),
    "lost rank": (re.sub(r"#  Rank  3.*\n", "", log()), "1: the line of rank 3 is missing"),
    "lost ranks": (re.sub(r"#  Rank  [67].*\n", "", log()), "20: busbw / algbw = 1.7.. contra"),
    "other name": ("# Collective test starting: sendrecv_perf\n" + log(), "23: .* sendrecv on"),
    "one GPU": (log(nodes=1, ranks=1), "1: the test ran on one GPU"),
    "two networks": (log() + log(rate=1e9), r"25 contradicts .*0\.log:1"),
    "two clusters": (log() + log(nodes=4).replace("T4", "K80"), "25 ran on Tesla K80"),
    "unrelated": ("\nepoch 1 loss 0.3\n", "2: 'epoch 1 loss 0.3' starts no known log"),
    "other JSON": ('{"hidden_size": 768}', "1: .* starts no known log"),
    "empty": ("", "1: the file is empty"),
    "cut JSON": (first_lines(iperf(), 5), "6: the JSON is invalid or truncated"),
    "no end": (iperf(end={}), "1: the JSON lacks 'sum_received'"),
    "failed": (iperf(error="unable to connect"), "1: iperf3 failed with 'unable to connect'"),
    "-b": (iperf(start={"test_start": {"target_bitrate": 10**8}}), "1: .* at a fixed rate"),
    "--fq-rate": (iperf(start={"test_start": {"fqrate": 10**8}}), "1: .* at a fixed rate"),
    "iperf text": ("[  5] 0.00-1.00 sec 112 MBytes 941 Mbits/sec", "1: .* ends in 'receiver'"),
}


@pytest.mark.parametrize("case", BAD)
def test_bad_logs_are_named_with_their_line(write: Write, case: str) -> None:
    text, message = BAD[case]
    with pytest.raises(DataError, match=rf"0\.log:{message}"):
        calibrate(write(text))


def test_doubtful_logs_are_used_with_a_warning(write: Write) -> None:
    with pytest.warns(RuntimeWarning, match=r"0\.log:15: .* may be truncated"):
        assert len(calibrate(write(first_lines(log(), 15))).collectives[0].times) == 4
    with pytest.warns(RuntimeWarning, match="same network"):
        calibrate(write(log()), write(log(nodes=4, rate=1e8)))


def test_options_of_the_other_way_are_errors(write: Write) -> None:
    with pytest.raises(ArgumentError, match="hosts applies to measuring"):
        calibrate(write(log()), hosts=["a", "b"])
    with pytest.raises(ArgumentError, match="list of logs is empty"):
        calibrate([])


@pytest.mark.slow
def test_measuring_a_simulated_cluster_recovers_it() -> None:
    nic = sim.Link("1Gbps", "1ms", flow_bandwidth="600Mbps")
    local = sim.Link("1GB/s", "50us")
    truth = sim.Fabric(2, 2, nic=nic, intra_node=local, overhead="10us", sum_bandwidth="2GB/s")
    fitted = calibrate(backend="sim", network=truth, max_size="4MiB")
    assert fitted.node_sizes == (2, 2)
    assert fitted.overhead == pytest.approx(10e-6, rel=0.1)

    def patterns(comm: Any) -> Any:
        x, times = np.ones(300_000), [comm.now()]
        for call in (comm.allreduce, comm.neighbor_allreduce, comm.allgather):
            call(x)
            comm.barrier()
            times.append(comm.now())
        return np.diff(times)

    for nodes in (2, 4):
        real, predicted = (
            dectool.run(patterns, network=fabric.replace(nodes=nodes)).values[0]
            for fabric in (truth, fitted)
        )
        np.testing.assert_allclose(predicted, real, rtol=0.1)


@pytest.mark.slow
def test_public_logs_meet_the_goal_at_held_out_sizes(capsys: pytest.CaptureFixture[str]) -> None:
    pytest.importorskip("torch")
    from benchmarks.predictions import calibration

    assert calibration.main([]) == 0
    assert "median of 106 sizes" in capsys.readouterr().out


def rows_of(text: str) -> str:
    return "".join(line for line in text.splitlines(keepends=True) if "float" in line)


def test_rows_of_several_runs_are_separate_measurements(write):
    text = "".join(rows_of(log(nodes=n, rate=4e10 / n)) for n in (1, 2, 4))
    with pytest.warns(RuntimeWarning):
        fabric = calibrate(write(text), ranks_per_node=4)
    assert [(one.nodes, len(one.times)) for one in fabric.collectives] == [
        (1, 11),
        (2, 11),
        (4, 11),
    ]
    assert fabric.collective_seconds("allreduce", SIZES[-1]) == pytest.approx(seconds(SIZES[-1]))
    first, second = log().split("# Out")[0], rows_of(log(nodes=4))
    with pytest.raises(DataError, match="contradicts the rows above it"):
        calibrate(write(f"{first}{second}# Avg bus bandwidth : 1.0\n"))


def test_nodes_of_equal_names_and_missing_rank_lines(write):
    def on_one_host(found: re.Match[str]) -> str:
        return f"Rank {found[1]} on pod device {int(found[1]) % 4}"

    text = re.sub(r"Rank +(\d+) .* device  0", on_one_host, log())
    with pytest.warns(RuntimeWarning, match="assuming 2 nodes with equal host names"):
        assert calibrate(write(text)).node_sizes == (4, 4)
    assert calibrate(write(text), ranks_per_node=4).node_sizes == (4, 4)
    for cut in ("[1256]", "[2-7]"):
        some = write(re.sub(rf"#  Rank  {cut} .*\n", "", log()).replace("Rank  1", "Rank  3"))
        assert calibrate(some, ranks_per_node=4).node_sizes == (4, 4)


def test_a_log_of_another_operation_is_skipped_and_the_gpu_is_named(write):
    with pytest.warns(RuntimeWarning, match=r"broadcast does not calibrate anything.*skipped"):
        fabric = calibrate(write(log("broadcast")), write(log()))
    assert fabric.gpu == sim.GPU.preset("t4")


IPERF_TEXT = """Connecting to host 10.0.0.2, port 5201
[  5] local 10.0.0.1 port 40000 connected to 10.0.0.2 port 5201
[  7] local 10.0.0.1 port 40001 connected to 10.0.0.2 port 5201
[  5]   0.00-10.00  sec  4.66 GBytes  4.40 Gbits/sec    5             sender
[  5]   0.00-10.04  sec  4.66 GBytes  4.00 Gbits/sec                  receiver
[  7]   0.00-10.04  sec  4.66 GBytes  4.00 Gbits/sec                  receiver
[SUM]   0.00-10.00  sec  9.31 GBytes  8.80 Gbits/sec   10             sender
[SUM]   0.00-10.04  sec  9.31 GBytes  8.00 Gbits/sec                  receiver
Connecting to host 10.0.0.2, port 5201
[  5] local 10.0.0.1 port 40002 connected to 10.0.0.2 port 5201
[  5]   0.00-10.04  sec  2.33 GBytes   250 MBytes/sec                 receiver
"""


def test_the_text_of_iperf(write):
    nic = calibrate(write(IPERF_TEXT)).nic
    assert (nic.capacity, nic.flow_capacity) == (1e9, 250 * 2**20)
    for text, message in (
        (IPERF_TEXT.split("[  7]   0")[0], "truncated"),
        (IPERF_TEXT.replace("local 10.0.0.1", "local 10.0.0.2"), "sent to itself"),
        ("iperf3: error - unable to connect to server", "unable to connect"),
    ):
        with pytest.raises(DataError, match=message):
            calibrate(write(text))
    assert any("under load" in note for note in calibrate(write(iperf())).caveats())


def test_limits_of_logs(write, monkeypatch):
    with pytest.raises(DataError, match=r"0\.log:1: the JSON is nested too deeply"):
        calibrate(write('{"start": ' + "[" * 100_000 + "]" * 100_000 + "}"))
    monkeypatch.setattr("dectool.planning.calibration._logs.MAX_CHARACTERS", 100)
    with pytest.raises(DataError, match="the limit for a log"):
        calibrate(write(log()))


def test_a_gpu_is_measured_by_products_a_sum_and_launches():
    torch = pytest.importorskip("torch", reason="needs the extra torch")
    from dectool._training.cost._meter import Meter
    from dectool.planning.calibration._gpu import measure_gpu

    truth = sim.GPU.preset("a100", compute_efficiency=0.8, memory_efficiency=0.9, launch=4e-6)
    truth = truth.replace(float32_factor=1)

    def time(call: Callable[[], Any]) -> float:
        operators: list[Any] = []
        with Meter(operators.append):
            call()
        return truth.time(operators)

    x = torch.empty(2**26, device="meta")
    gpu = measure_gpu("NVIDIA A100-SXM4-80GB", 8e10, x, ["float32", "bfloat16"], time)
    assert (gpu.name, gpu.memory, gpu.compute_efficiency) == ("a100", 8e10, 0.77)  # of the best
    found = gpu.flops["float32"], gpu.flops["bfloat16"], gpu.bandwidth, gpu.launch
    assert found == pytest.approx((0.8 * 19.5e12, 0.8 * 312e12, 2e12, 4e-6), rel=0.02)
