"""All traffic of a site with other sites shares its uplink."""

import itertools
import math
import pickle

import pytest

from dectool._studies._earlier_runs import fingerprint_earlier
from dectool.cli._specs import parse_network
from dectool.errors import ArgumentError, DectoolError
from dectool.planning._symmetry import one_per_group, one_rail
from dectool.sim import Fabric, Link
from tests.sim.fluid import send_all

SITES = ["a", "b", "c"]
SLOW_UP = {"up": "110Mbps", "down": Link("500Mbps", "20ms")}


def arrivals(fabric, *pairs, nbytes=12):
    return send_all(fabric, [(0, source, dest, nbytes) for source, dest in pairs])[0]


def test_peers_and_ranks_share_each_direction():
    fabric = Fabric(sites=SITES, ranks_per_node=2, uplink={"up": 2, "down": 3})
    times, trace = send_all(fabric, [(0, 0, 2, 12), (0, 0, 4, 12), (0, 1, 5, 12)])
    assert (times, trace.bottleneck.name) == ([18] * 3, "a.uplink.out")
    times, trace = send_all(fabric, [(0, 2, 0, 12), (0, 4, 1, 12)])
    assert (times, trace.bottleneck.name) == ([8] * 2, "a.uplink.in")
    assert arrivals(fabric, (0, 2), (2, 0), (0, 1)) == [6, 6, 0]


def test_traffic_within_a_site_does_not_use_the_uplink():
    fabric = Fabric(4, nic=12, sites=["a", "b"], uplink=Link(1, 5), nodes_per_switch=1)
    assert arrivals(fabric, (0, 1), (1, 2)) == [1, 17]


def test_wan_adds_latencies_and_limits_of_pairs():
    wan = {("a", "b"): Link(1, 7), ("a", "c"): Link(math.inf, 2), ("b", "c"): math.inf}
    fabric = Fabric(sites=SITES, uplink={"a": 4, "b": 9, "c": Link(9, 2)}, wan=wan)
    assert arrivals(fabric, (0, 1), (0, 2)) == [12 + 7, 4 + 2 + 1]
    pair = fabric.replace(nodes=2, sites=["c", "a"])
    assert pair.uplink == {"c": Link(9, 2), "a": Link(4)}
    assert "<1 link>" in repr(pair)


def test_one_shard_of_each_worker_stands_for_all():
    fabric = Fabric(6, 2, nic=100, sites=SITES, uplink={"up": 8, "down": 20})
    workers = list(itertools.permutations(range(3), 2))
    shards = [(4 * a + k, 4 * b + k) for a, b in workers for k in range(4)]
    reduced = one_per_group(one_rail(fabric), 2)
    assert set(arrivals(reduced, *workers)) == set(arrivals(fabric, *shards)) == {2 * 4 * 12 / 8}


def test_only_unlimited_pairwise_links_have_a_caveat():
    fabric = Fabric(sites=SITES, wan=1)
    assert "each pair of sites" in fabric.caveats()[0]
    assert fabric.replace(uplink=1).caveats() == fabric.replace(nodes=2).caveats() == []


@pytest.mark.parametrize("uplink", ["1Gbps", SLOW_UP, {"nodes": SLOW_UP, "up": "1Gbps"}])
def test_round_trip(uplink, tmp_path):
    fabric = Fabric(sites=["nodes", "up"], uplink=uplink)
    assert Fabric.load(fabric.save(tmp_path / "sites.toml")) == fabric
    assert pickle.loads(pickle.dumps(fabric)) == fabric.replace() == fabric


def test_a_rate_without_a_unit_gives_a_warning(tmp_path):
    path = tmp_path / "sites.toml"
    path.write_text('sites = ["a", "b"]\nuplink = { a = "1Gbps", b = { up = 110, down = "1Gbps" }}')
    with pytest.warns(RuntimeWarning, match="uplink = 110 is read as bytes per second"):
        Fabric.load(path)


def test_a_fabric_without_an_uplink_is_stored_as_by_version_0_4(tmp_path):
    fabric = Fabric(sites=["a", "b"], wan="1Gbps")
    assert "uplink" not in fabric.save(tmp_path / "sites.toml").read_text()
    assert fingerprint_earlier(fabric)[:12] == "122973e016ce"
    assert fingerprint_earlier(fabric.replace(uplink=1))[:12] != "122973e016ce"


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"sites": None, "uplink": 1}, "add sites="),
        ({}, "give each site an uplink"),
        ({"uplink": {"up": 1}}, "each of 'up' and 'down'"),
        ({"uplink": (1, 2)}, "name the directions"),
        ({"uplink": {"a": 1, "b": 1}}, "no entry for the site 'c'"),
        ({"uplink": {"up": 1, "dwon": 1}}, "did you mean 'down'"),
        ({"uplink": {"a": 1, "b": 1, "c": {"up": "fast", "down": 1}}}, "uplink.c.up"),
        ({"uplink": 1, "downlink": 2}, "belongs to nic"),
    ],
)
def test_invalid_uplinks(arguments, message):
    with pytest.raises(DectoolError, match=message):
        Fabric(**{"sites": SITES} | arguments)


def test_sites_on_the_command_line():
    names = ["site0", "site1"]
    uplink = {"up": Link(1e6, 0.02), "down": Link(5e6, 0.02)}
    parsed = parse_network("sites:2,uplink=1MB/s,down=5MB/s,latency=20ms", 8)
    assert parsed == Fabric(2, 4, sites=names, uplink=uplink)
    parsed = parse_network("sites:2,uplink=1e6,nic=1e9", 8, 2)
    assert parsed == Fabric(4, 2, nic=1e9, sites=names, uplink=1e6)
    parsed = parse_network("h100-infiniband:sites=2,uplink=1e6", 32)
    assert parsed == Fabric.preset("h100-infiniband", nodes=4, sites=names, uplink=1e6)
    for text, n, message in (
        ("sites:4", 4, "uplink is required"),
        ("sites:0,uplink=1Gbps", 4, "sites=0 must be"),
        ("sites:4,uplink=1Gbps", 6, "-n 6 does not fill"),
        ("h100-infiniband:sites=4,uplink=1Gbps", 16, "at least 4 nodes"),
        ("cloud-regions:down=1Gbps", None, "add uplink="),
    ):
        with pytest.raises(ArgumentError, match=message):
            parse_network(text, n)
