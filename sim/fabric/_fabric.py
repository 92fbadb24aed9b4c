"""The description of a cluster: nodes, their ranks, and the links between them."""

from __future__ import annotations

import dataclasses
import math
import os
import warnings
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, final

import numpy as np

from dectool._display._html import display, panel, picture_of, table_of
from dectool._io._paths import expand_home
from dectool._utils._fields import OPTIONAL
from dectool.errors import ArgumentError, ArgumentTypeError
from dectool.sim import _validation as values
from dectool.sim.fabric import _calibration, _collective, _file, _presets, _sites
from dectool.sim.fabric._arguments import PER_NODE, check_arguments, leaves_size_open
from dectool.sim.fabric._collective import CollectiveTimes
from dectool.sim.fabric._graph import Graph, Routed, read_networkx
from dectool.sim.fabric._layout import build_tree, format_argument, list_per_node
from dectool.sim.fabric._link import Link
from dectool.sim.fabric._wiring import Wiring
from dectool.sim.gpu._gpu import GPU
from dectool.sim.network import Codec, NetworkModel

if TYPE_CHECKING:
    from matplotlib.axes import Axes

LinkLike = Link | str | float
GPULike = GPU | str

_WITH_GRAPH = (
    "ranks_per_node",
    "intra_node",
    "overhead",
    "codec",
    "message_scale",
    "source",
    "compressors",
    "sum_bandwidth",
    "collectives",
    "assumed",
    "gpu",
    "collective_efficiency",
    "bucket_overhead",
    "interference",
)


@final
@dataclasses.dataclass(frozen=True, repr=False)
class Fabric(NetworkModel):
    """A cluster network whose links are shared max-min fairly by concurrent messages.

    Messages from one rank to another are sent in order, as on one connection, and form one flow.
    All flows that cross a link share it. A message arrives one latency after its last byte is sent.
    Ranks fill the nodes in consecutive blocks, and :func:`dectool.run` takes their number and
    placement from the fabric. Only the backend "sim" supports fabrics, up to 16,384 ranks.

    A fabric without a size, such as ``Fabric(nic="1Gbps")``, instead gets a node for each rank of
    the run, so it fits a sweep over n. It has a ``nic``, but no ``nodes``, ``sites``, lists or
    several ``ranks_per_node``. By itself, and where nothing else gives a size, it has one node.

    ``ranks_per_node``, ``nic``, ``intra_node``, ``nics_per_node``, ``downlink`` and ``gpu`` take
    one value for all nodes or a list with one per node. A bandwidth stands for a :class:`Link`
    without latency.

    ``theory.seconds_per_round`` and ``theory.cost_to_accuracy`` simulate the sharing of links.
    ``link_seconds`` assumes an idle fabric, and ``bucket_bytes="auto"`` that every rank sends to
    the opposite half of the cluster. A crash frees the bandwidth of the rank's outgoing messages; a
    message that is lost for another reason still occupies its route.

    There is no TCP slow start, acknowledgment traffic, queueing delay or bias toward short round
    trips, and switches do not reduce data. If nodes differ in size, ``comm.local_size`` is 1, as on
    "mpi", and ``Hierarchical`` and ``PerNode`` treat each rank as a node. The simulation slows down
    when hundreds of unsynchronized flows share one link.

    Args:
        nodes: Number of nodes; default: as the lists or ``sites`` imply, else as the run does.
        ranks_per_node: Ranks on each node.
        nic: One network interface. Its latency is from node to node, so it counts once.
        intra_node: Each rank's port to the other ranks of its node (NVLink, PCIe, shared memory);
            default: takes no time.
        nics_per_node: NICs of each node. Consecutive ranks share one; a rank that has several
            stripes its messages over them.
        downlink: The receiving direction of a NIC, if it differs from ``nic``.
        gpu: The :class:`GPU` of each rank, or the name of a preset. :func:`dectool.plan` and
            ``dectool run --gpu cluster`` use it; other runs have their own compute model.
        nodes_per_switch: Nodes below each leaf switch; default: one switch per site.
        oversubscription: Total NIC bandwidth below a switch divided by the bandwidth of its
            uplink, at least 1. Without ``nodes_per_switch`` it limits all traffic in the switch.
        switch_latency: Additional latency of the traffic that ``oversubscription`` limits [s].
        sites: Names of up to 256 sites over which the nodes are spread evenly, or a mapping from
            name to number of nodes.
        wan: The link between each pair of sites: one for all, a matrix indexed [from][to], or a
            mapping from pairs of names. A pair given in one direction holds for both. Without
            ``uplink``, a site can use all of its links at once.
        uplink: The connection of a site, which all its traffic with other sites shares: a link,
            ``{"up": link, "down": link}``, or a mapping from each site's name to one of those. Its
            latency is from site to site, so it counts once. A message crosses the sender's uplink,
            the pair's ``wan`` if that is given, and the receiver's uplink.
        overhead: Processor time to send a message, and again to receive it [s].
        collective_efficiency: Fraction of the links' speed that collectives reach between nodes, in
            (0, 1]. Messages to neighbors have the full speed, and ``collectives`` their own.
        bucket_overhead: Fixed time of each non-blocking collective, such as the all-reduce of a
            bucket [s]. With it, and on GPUs, those of a communicator run one at a time.
        interference: Time by which communication delays the computation that it overlaps with, as a
            fraction of the overlap; default: that of the GPU, else none.
        codec: Speed of compression; default: that of the GPU, and without one it takes no time.
        compressors: Speeds that replace ``codec`` for some compressors, by their names in
            :func:`dectool.compression.get`, such as ``{"topk": Codec(1e9, 8e9)}``.
        sum_bandwidth: Rate at which a rank adds the values that it receives [byte/s]; default: as
            for ``codec``.
        collectives: Measured collectives. Within a site they take the time of
            :meth:`collective_seconds` on an idle fabric, and longer if they share links.
        assumed: Why an argument was not measured, by its name; see :meth:`caveats`.
        message_scale: Factor on the size of every message on the links; see :meth:`scaled`.
        source: Where the numbers come from; stored in cluster files.
        graph: The physical links of a fabric made by :meth:`from_graph`.

    Attributes:
        node_sizes: Number of ranks on each node.

    Raises:
        ArgumentError: A value is out of range, sizes contradict each other, or a route is missing.
        ArgumentTypeError: A value has the wrong type.

    Example:
        Four ranks behind one NIC each exchange 1 MB with the other node:

        >>> import dectool, numpy as np
        >>> cluster = Fabric(nodes=2, ranks_per_node=4, nic=Link("1MB/s"))
        >>> def program(comm):
        ...     comm.pair_gossip(np.zeros(125_000), (comm.rank + 4) % 8)
        >>> dectool.run(program, network=cluster).time
        4.0
    """

    nodes: int | None = None
    ranks_per_node: int | Sequence[int] = 1
    _: dataclasses.KW_ONLY
    nic: LinkLike | Sequence[LinkLike] | None = None
    intra_node: LinkLike | Sequence[LinkLike] | None = None
    nics_per_node: int | Sequence[int] = 1
    downlink: LinkLike | Sequence[LinkLike] | None = None
    gpu: GPULike | Sequence[GPULike] | None = None
    nodes_per_switch: int | None = None
    oversubscription: float = 1.0
    switch_latency: float | str = 0.0
    sites: Sequence[str] | Mapping[str, int] | None = None
    wan: Any = None
    uplink: Any = dataclasses.field(default=None, metadata=OPTIONAL)
    overhead: float | str = 0.0
    collective_efficiency: float = 1.0
    bucket_overhead: float | str = 0.0
    interference: float = 0.0
    codec: Codec = NetworkModel.codec
    compressors: Mapping[str, Codec] | None = None
    sum_bandwidth: float | str = math.inf
    collectives: Sequence[CollectiveTimes] = ()
    assumed: Mapping[str, str] | None = None
    message_scale: float = 1.0
    source: str = ""
    graph: Graph | None = None
    node_sizes: tuple[int, ...] = dataclasses.field(init=False, compare=False)
    _wiring: Wiring = dataclasses.field(init=False, compare=False)

    serial_send = True
    serial_receive = True
    _is_size_open = False

    def __post_init__(self) -> None:
        """Check and normalize the arguments, and lay out the links."""
        stated = {key: getattr(self, key) for key in _DEFAULTS}
        arguments = _DEFAULTS | {key: value for key, value in stated.items() if value is not None}
        given = check_arguments(arguments)
        node_sizes = tuple(list_per_node(given, "ranks_per_node"))
        list_per_node(given, "gpu")
        if sum(node_sizes) > values.MAX_RANKS:
            raise ArgumentError(
                f"the fabric has {sum(node_sizes):,} ranks, and the limit is {values.MAX_RANKS:,}; "
                "reduce nodes or ranks_per_node, or use AlphaBeta with backend='stacked'"
            )
        vars(self).update(
            given,
            node_sizes=node_sizes,
            _is_size_open=leaves_size_open(arguments),
            _wiring=build_tree(given) if self.graph is None else _route(given),
            send_overhead=given["overhead"],
            receive_overhead=given["overhead"],
        )

    @classmethod
    def from_graph(cls, graph: Any, ranks: Any = None, **options: Any) -> Fabric:
        """Return the fabric of a networkx graph of physical links, with up to 4,096 vertices.

        A message takes the route with the fewest hops, then the lowest latency; a hash of its two
        ranks chooses among equal routes (ECMP). Latencies along the route add up.

        Args:
            graph: A ``Graph`` of full-duplex links, or a ``DiGraph`` of one-way links. Each edge
                has the attribute ``link``, or the arguments of :class:`Link` as attributes.
            ranks: The vertices that run ranks, in rank order: a list (one rank each) or a mapping
                to numbers of ranks. Default: the vertex attribute ``ranks``, or one rank on every
                vertex if none has it. All other vertices are switches.
            **options: ``intra_node``, ``overhead``, ``codec`` or ``source``.

        Raises:
            ArgumentError: An edge has no bandwidth, or a rank cannot reach another one.

        Example:
            >>> import networkx as nx
            >>> star = nx.Graph()
            >>> star.add_edges_from([("a", "switch"), ("b", "switch")], bandwidth="10Gbps")
            >>> Fabric.from_graph(star, ranks={"a": 4, "b": 2}).node_sizes
            (4, 2)
        """
        values.check_keys(options, _WITH_GRAPH)
        links, sizes = read_networkx(graph, ranks)
        same = len(set(sizes)) == 1
        return cls(graph=links, **{"ranks_per_node": sizes[0] if same else sizes, **options})

    @classmethod
    def preset(cls, name: str, **changes: Any) -> Fabric:
        """Return one of :meth:`presets`, with the arguments in ``changes`` replaced.

        The GPU presets default to 2 nodes of 8 ranks. Rates are effective, and latencies are
        assumed, except between the regions of "cloud-regions". Select those with
        ``sites=["Oregon", "Frankfurt"]``.

        Raises:
            ArgumentError: The name is unknown, or a change is invalid.

        Example:
            >>> Fabric.preset("a100-infiniband", nodes=4).size
            32
        """
        return cls(**_apply_changes(_presets.arguments(name), changes))

    @staticmethod
    def presets() -> tuple[str, ...]:
        """Return the names of the presets; the ``source`` of each link says how it was measured."""
        return tuple(_presets.PRESETS)

    @classmethod
    def load(
        cls, path: str | os.PathLike[str], *, encoding: str | None = None, **changes: Any
    ) -> Fabric:
        """Read a cluster file (TOML), with the arguments in ``changes`` replaced.

        Raises:
            ArgumentError: The file or a change is invalid; the message names the file and the key.
            DataError: The file is not text in ``encoding``, by default UTF-8.
            FileNotFoundError: There is no such file.

        Warns:
            RuntimeWarning: A number is so implausible that its unit was probably forgotten.
        """
        path = expand_home(path)
        try:
            arguments, doubts = _file.read(path, _DEFAULTS, encoding)
            fabric = cls(**_apply_changes(arguments, changes))
        except (ArgumentError, ArgumentTypeError) as error:
            raise ArgumentError(f"{os.fspath(path)}: {error}") from None
        for doubt in doubts:
            warnings.warn(f"{os.fspath(path)}: {doubt}", RuntimeWarning, stacklevel=2)
        return fabric

    def save(self, path: str | os.PathLike[str]) -> Path:
        """Write a cluster file (TOML) from which :meth:`load` restores an equal fabric."""
        path = expand_home(path)
        _file.write(path, self._arguments())
        return Path(path)

    def replace(self, **changes: Any) -> Fabric:
        """Return this fabric with some arguments replaced, such as ``nodes=64``.

        Replacing a link also drops the ``collectives`` that were measured on the old one.
        """
        nodes = {"nodes": self.nodes} if changes.get("sites") is not None else {}
        return Fabric(**_apply_changes(self._arguments() | nodes, changes))

    def _arguments(self) -> dict[str, Any]:
        """Return the arguments that differ from their defaults."""
        given = {key: getattr(self, key) for key in _DEFAULTS}
        if self._is_size_open:
            del given["nodes"]
        return {key: value for key, value in given.items() if value != _DEFAULTS[key]}

    def _fit(self, size: int) -> Fabric:
        """Return the fabric of a run with this number of ranks: this one, if it has a size."""
        return self.replace(nodes=size) if self._is_size_open else self

    def _gpus(self, gpu: Any = None) -> tuple[GPU, ...]:
        """Return the GPU of each rank: ``gpu`` in place of the fabric's own, or none at all."""
        given: Any = self.gpu if gpu is None else self.replace(gpu=gpu).gpu
        if given is None:
            return ()
        per_node = list_per_node({"gpu": given, "nodes": self.nodes}, "gpu")
        return tuple(per_node[node] for node in self._wiring.node_of)

    # -- calibration -------------------------------------------------------------------------------

    def collective_seconds(self, operation: str, nbytes: float | str) -> float:
        """Return the calibrated time [s] of a collective of all ranks on the idle fabric.

        Args:
            operation: "allreduce", "allgather", "reduce_scatter" or "alltoall".
            nbytes: Size of the larger of a rank's input and output [byte], as in nccl-tests.

        Raises:
            ArgumentError: No entry of ``collectives`` applies; such a collective is simulated as
                messages on the links.
        """
        _collective.check_name("operation", operation, _collective.OPERATIONS)
        shape = len(self.node_sizes), max(self.node_sizes)
        seconds = self._collective(operation, values.size("nbytes", nbytes), *shape)
        if seconds is None or not self._within_site(range(shape[0])):
            raise ArgumentError(
                f"no measurement of {operation} applies to {shape[0]} x {shape[1]} ranks; add one "
                "with dectool calibrate, or time the operation on the links with dectool.run"
            )
        return seconds

    def caveats(self) -> list[str]:
        """Return one sentence for everything that is assumed, or extrapolated to this shape."""
        return _calibration.caveats(self)

    def _collective(self, operation: str, nbytes: float, nodes: int, ranks: int) -> float | None:
        nics = int(np.min(self.nics_per_node))
        nbytes *= self.message_scale
        return _collective.predict(self.collectives, operation, nbytes, nodes, ranks, nics)

    def _within_site(self, nodes: Sequence[int]) -> bool:
        site_of = _sites.site_of_nodes(self.sites, len(self.node_sizes))  # type: ignore[arg-type]
        return len({site_of[node] for node in nodes}) == 1

    # -- as a network model ------------------------------------------------------------------------

    @property
    def size(self) -> int:
        """Number of ranks."""
        return len(self._wiring.node_of)

    @property
    def is_ideal(self) -> bool:
        """Whether messages take no time."""
        if self.overhead or self.collectives:
            return False
        return not any(wire.link.seconds(1) for wire in self._wiring.wires)

    def check_size(self, size: int) -> None:
        """Raise unless the fabric has this number of ranks, or can take it from a run."""
        if size != self._fit(size).size:
            raise ArgumentError(
                f"n={size} ranks were requested, but the network has {self.size} "
                f"(nodes={self.nodes}, ranks_per_node={format_argument(self.ranks_per_node)}); use "
                f"{self.size} ranks, or resize it with fabric.replace(nodes=N) or "
                "--network NAME:nodes=N"
            )

    def link_seconds(self, nbytes: int, ranks: int) -> np.ndarray[Any, np.dtype[np.float64]]:
        """Return :meth:`NetworkModel.link_seconds` for an idle fabric."""
        return NetworkModel.link_seconds(self._fit(max(ranks, 1)), nbytes, ranks)

    def scaled(self, factor: float) -> Fabric:
        """Return this fabric with every message counted as ``factor`` times its size."""
        factor = values.factor("scaled: factor", factor)

        def slower(codec: Codec) -> Codec:
            return Codec(codec.compress / factor, codec.decompress / factor)

        slowed: dict[str, Any] = {
            "codec": slower(self.codec),
            "compressors": {name: slower(one) for name, one in (self.compressors or {}).items()},
            "sum_bandwidth": float(self.sum_bandwidth) / factor,
            "message_scale": self.message_scale * factor,
        }
        return Fabric(**self._arguments() | slowed)

    def transfer(self, source: Any, dest: Any, nbytes: Any, start: Any) -> tuple[Any, Any]:
        """Return the end of sending and the arrival [s] of a message on an idle fabric."""
        if any(np.ndim(value) for value in (source, dest, nbytes, start)):
            each = np.vectorize(self._transfer, otypes=[float, float])
            released, arrival = each(source, dest, nbytes, start)
            return released, arrival
        return self._transfer(source, dest, nbytes, start)

    def _transfer(self, source: int, dest: int, nbytes: float, start: float) -> tuple[float, float]:
        path, nbytes = self._wiring.path(source, dest), nbytes * self.message_scale
        released = start + nbytes / self._wiring.rate(path)
        return released, released + self._wiring.delay(path, nbytes)

    def message_cost(self, messages: int = 1, ranks: int = 2) -> tuple[float, float, float]:
        """Return the approximate cost of a round, from which ``bucket_bytes="auto"`` is chosen.

        The approximation is that every rank of the fabric sends its messages to the rank half the
        fabric away. See :meth:`NetworkModel.message_cost` for arguments and result.
        """
        if ranks < 2 or (fabric := self._fit(ranks)).size < 2:
            return 0.0, 0.0, 0.0
        latency, per_byte = fabric._wiring.bisection_cost
        busy = 2 * messages * self.send_overhead
        return latency + busy, messages * self.message_scale * per_byte, busy

    # -- display -----------------------------------------------------------------------------------

    def __hash__(self) -> int:
        return hash(self.node_sizes)

    def __repr__(self) -> str:
        given = (item for item in self._arguments().items() if item[0] not in ("source", "assumed"))
        return f"Fabric({', '.join(f'{key}={format_argument(value)}' for key, value in given)})"

    def plot(self, ax: Axes | None = None) -> Axes:
        """Draw the nodes, switches and links, and return the axes.

        Raises:
            MissingDependencyError: matplotlib is not installed.
        """
        from dectool.plotting._fabric import draw_fabric

        return draw_fabric(*self._wiring.sketch(), ax)

    @display
    def _repr_html_(self) -> str:
        given = self._arguments()
        rows = [
            (key, format_argument(given[key])) for key in given if key not in ("source", "assumed")
        ]
        title = f"Fabric of {self.size} ranks on {self.nodes} nodes"
        if self._is_size_open:
            title = "Fabric with a node for each rank of a run"
        sources = dict.fromkeys([self.source, *(wire.link.source for wire in self._wiring.wires)])
        return panel(
            title,
            table_of(["", ""], len(rows), rows.__getitem__, whole=len(rows)),
            notes=[source for source in sources if source][:4] + self.caveats(),
            picture=picture_of(self.plot, title),
        )


def fit_network[Network](network: Network, size: int) -> Network | Fabric:
    """Return a network model, or ``None``, as a run of this number of ranks uses it."""
    return network._fit(size) if isinstance(network, Fabric) else network


_DEFAULTS: dict[str, Any] = {
    field.name: field.default for field in dataclasses.fields(Fabric) if field.init
}


def _apply_changes(arguments: Mapping[str, Any], changes: Mapping[str, Any]) -> dict[str, Any]:
    """Return the arguments with changes, without the old values that the changes make obsolete."""
    values.check_keys(changes, _DEFAULTS)
    kept = _calibration.still_valid(arguments, changes)
    sites = _sites.check_sites(changes.get("sites"))
    if isinstance(sites, dict) or any(values.is_list(changes.get(key)) for key in PER_NODE):
        kept.pop("nodes", None)
    if sites is not None and kept.get("sites") is not None:
        replaced = dict.fromkeys(changes.keys() & {"wan", "uplink"})
        kept |= _sites.select_links(kept | replaced, sites)
    return {**kept, **changes}


def _route(given: Mapping[str, Any]) -> Routed:
    graph = given["graph"]
    for key, default in (_DEFAULTS | {"nodes": len(graph.hosts), "graph": graph}).items():
        if key not in _WITH_GRAPH and given[key] != default:
            raise ArgumentError(
                f"{key}={format_argument(given[key])} does not apply to a fabric built from "
                f"a graph of {len(graph.hosts)} hosts; remove it and change the graph instead"
            )
    return Routed(graph, list_per_node(given, "ranks_per_node"), list_per_node(given, "intra_node"))
