"""Cluster files, presets, and invalid descriptions of a fabric."""

import math
import pickle
import re
from pathlib import Path

import networkx as nx
import numpy as np
import pytest

from dectool.cli._specs import parse_network
from dectool.errors import ArgumentError, DataError, DectoolError
from dectool.sim import Codec, Fabric, Link

SAMPLES = Path(__file__).parent / "clusters"
EDGES = [("a", "switch", {"bandwidth": 1e9}), ("switch", "b", {"link": Link(2e9, 1e-3)})]
STORED = {
    "v1_nodes": Fabric(
        16,
        8,
        nic=Link(25e9 / 8, 5e-5, efficiency=0.9, flow_bandwidth=1.25e9),
        intra_node=Link(times={1e3: 1e-5, 1e6: 2e-5, 1e9: 1e-2}, source="sendrecv.log"),
        nics_per_node=2,
        nodes_per_switch=4,
        oversubscription=2.5,
        switch_latency=2e-6,
        overhead=1e-6,
        codec=Codec(2e9),
        source="Zürich, rack 7",
    ),
    "v1_sites": Fabric(
        3,
        [4, 2, 1],
        nic=[1.25e9, 1e9, Link(2.5e6, 5e-3)],
        downlink=1.25e9,
        sites={"east": 2, "far west": 1},
        wan={("east", "far west"): Link(1.25e8, 0.03)},
    ).scaled(2),
    "v1_graph": Fabric.from_graph(nx.Graph(EDGES), {"a": 2, "b": 1}),
}
AWKWARD = Fabric(
    sites={"nodes": 1, 'a."b"': np.int64(1)},
    wan=np.array([[0, math.pi * 1e9], [math.inf, 0]]),
    source='C:\\logs\n"\x7f😀',
)
EVERY = [*STORED.values(), AWKWARD, Fabric(), *map(Fabric.preset, Fabric.presets())]


@pytest.mark.parametrize("name", STORED)
def test_stored_files_keep_their_meaning(name):
    assert Fabric.load(SAMPLES / f"{name}.toml") == STORED[name]


@pytest.mark.parametrize("fabric", EVERY)
def test_round_trip(fabric, tmp_path):
    assert Fabric.load(fabric.save(tmp_path / "cluster.toml")) == fabric
    assert {pickle.loads(pickle.dumps(fabric))} == {fabric}


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "cp1252"])
def test_files_saved_on_windows(encoding, tmp_path):
    text = (SAMPLES / "v1_nodes.toml").read_text("utf-8").replace(' "50us', '\xa0"50 µs')
    (tmp_path / "c.toml").write_text(text, encoding, newline="\r\n")
    given = None if encoding == "utf-8-sig" else encoding
    assert Fabric.load(tmp_path / "c.toml", encoding=given) == STORED["v1_nodes"]
    if given:
        with pytest.raises(DataError, match="FILE:encoding=NAME"):
            Fabric.load(tmp_path / "c.toml")
        assert parse_network(f"{tmp_path / 'c.toml'}:encoding={given}") == STORED["v1_nodes"]


def test_the_examples_of_the_manual_load(tmp_path):
    docs = Path(__file__).parents[2] / "docs"
    names = ("simulator.md", "reference/file_formats.md")
    page = "".join((docs / name).read_text("utf-8") for name in names)
    for text, size in zip(re.findall("```toml(.*?)```", page, re.S), (128, 12, 2, 4), strict=True):
        (tmp_path / "c.toml").write_text(text)
        assert Fabric.load(tmp_path / "c.toml").size == size


def test_the_same_hardware_in_another_shape():
    fabric = Fabric.load(SAMPLES / "v1_nodes.toml", nodes=64, ranks_per_node=4, nics_per_node=4)
    assert (fabric.size, fabric.nics_per_node, fabric.nic) == (256, 4, STORED["v1_nodes"].nic)
    assert fabric.replace(ranks_per_node=[3, 1]).node_sizes == (3, 1)


TWO = "nodes = 2\nnic = 1\n"


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "no cluster is described"),
        ("version = 2\nfuture = 1", "upgrade dectool"),
        ("node = 2", "unknown key 'node'; did you mean 'nodes'"),
        ("[nic]\nbandwith = 1", "nic: unknown key 'bandwith'; did you mean 'bandwidth'"),
        ("[nic]\nbandwidth = 1\nnodes = 2", "nodes is inside [nic]; move it"),
        ("nic = '25 furlongs'", "nic: bandwidth: '25 furlongs'"),
        ("nic = '-1Gbps'", "nic: bandwidth='-1Gbps' must be positive"),
        ("nic = nan", "must be positive"),
        ("nic = 25Gbps", "invalid TOML in 'nic = 25Gbps'"),
        ("[nic]\nlatency = 1", "nic: bandwidth is missing"),
        ("nic = {bandwidth = 1, latency = '-1us'}", "nic: latency='-1us' must be"),
        ("nic = {bandwidth = 1, efficiency = 90}", "efficiency=90 must be a fraction"),
        ("nic = {times = [[1, 1]]}", "times has one size"),
        ("nic = {times = [1, 2]}", "times must hold pairs"),
        ("nic = {bandwidth = 1, times = [[1, 1], [9, 2]]}", "increase bandwidth"),
        ("nic = {latency = 1, times = [[1, 1], [9, 2]]}", "already include latency"),
        ("nodes = '2'", "without quotes"),
        ("nodes = 2.5", "nodes=2.5 must be an integer"),
        ("nodes = 2", "nic is missing"),
        ("nodes = 1000000000000", "at most 16,384"),
        ("nodes = 16000\nranks_per_node = 16000", "the limit is 16,384"),
        (TWO + "ranks_per_node = [1, 2, 3]", "ranks_per_node has 3 entries, but nodes=2"),
        (TWO + "oversubscription = 0.25", "use 4 for 4:1"),
        (TWO + "sites = ['a', 'b']", "wan has no route from 'a' to 'b'"),
        (TWO + "sites = {a = 3}", "sites has 3 nodes in total"),
        (TWO + "wan = 1", "add sites="),
        ("sites = ['a', 'b']\nwan = [[1]]", "2 x 2 matrix"),
        ("sites = ['a', 'b']\nwan = [{from = 'a', to = 'c', bandwidth = 1}]", "unknown site 'c'"),
        ("[codec]\ncompress = -1", "codec.compress=-1 must be positive"),
        ("[graph]\nhosts = ['a', 'b']", "no route from 'a' to 'b'"),
        ("nodes = 3\n[graph]\nhosts = ['a']", "nodes=3 does not apply"),
    ],
)
def test_errors_name_the_file_and_the_key(text, message, tmp_path):
    (tmp_path / "bad.toml").write_text(text)
    with pytest.raises(ArgumentError, match=r"bad\.toml: .*" + re.escape(message)):
        Fabric.load(tmp_path / "bad.toml")


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda: Fabric.from_graph(nx.DiGraph(EDGES)), "no route from 'switch' to 'a'"),
        (lambda: Fabric.from_graph(nx.path_graph(2)), "edge (0, 1): bandwidth is missing"),
        (lambda: Fabric.from_graph(nx.Graph(EDGES), ["c"]), "'c', which is not in the graph"),
        (lambda: Fabric.from_graph(nx.Graph(EDGES), ["a", "a"]), "host 'a' twice"),
        (lambda: Fabric.from_graph(nx.Graph()), "no vertex runs a rank"),
        (lambda: Fabric.from_graph(nx.Graph([(0, 1, {"latancy": 1})])), "did you mean 'latency'"),
        (lambda: Fabric.from_graph(nx.MultiGraph(EDGES)), "merge parallel links"),
        (lambda: Fabric.from_graph(nx.empty_graph(5000)), "the limit is 4,096"),
        (lambda: Fabric.preset("h100-infiniban"), "did you mean 'h100-infiniband'"),
        (lambda: Fabric.preset("home", node=3), "did you mean 'nodes'"),
        (lambda: Fabric.preset("cloud-regions", sites=["Tokio"]), "did you mean 'Tokyo'"),
    ],
)
def test_invalid_arguments(make, message):
    with pytest.raises(DectoolError, match=re.escape(message)):
        make()


def test_presets_follow_their_sources():
    gib = 2**30
    for name, ring_seconds in (("v100-ethernet", 13969e-6), ("a100-infiniband", 8193e-6)):
        rate = Fabric.preset(name).intra_node.capacity
        assert 2 * 7 / 8 * gib / rate == pytest.approx(ring_seconds, rel=1e-3)
    pair = Fabric.preset("cloud-regions", sites=["Tokyo", "Oregon"])
    seconds = 0.096 / 2 + 8e6 / 0.523e9
    assert pair.link_seconds(10**6, 2)[0, 1] == pytest.approx(seconds, rel=1e-3)
    assert all(Fabric.preset(name).nic.source for name in Fabric.presets())


@pytest.mark.slow
def test_a_fabric_draws_its_nodes_and_links():
    from matplotlib.figure import Figure

    for fabric in EVERY:
        axes = fabric.plot(Figure().add_subplot())
        (nodes,) = (c for c in axes.collections if c.get_label().startswith("node"))
        assert len(np.unique(nodes.get_offsets(), axis=0)) == fabric.nodes
    page = STORED["v1_nodes"]._repr_html_()
    assert all(part in page for part in ("128 ranks on 16 nodes", "<img", "sendrecv.log"))
