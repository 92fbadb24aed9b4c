"""Graphs, mixing matrices, and schedules of them.

A :class:`Topology` is a graph with a validated mixing matrix W, where W[i, j] is the weight that
rank i gives to what it receives from rank j; a :class:`Schedule` has a topology for every step.

Example:
    >>> from dectool import topology
    >>> topology.ring(16)
    <Topology: ring of 16, 16 edges, metropolis_hastings, doubly stochastic>
"""

from dectool.topology._schedule import Schedule
from dectool.topology._topology import Topology
from dectool.topology._validation import TOLERANCE
from dectool.topology.graphs._directed import de_bruijn, directed_ring, random_digraph
from dectool.topology.graphs._expanders import margulis, paley, random_lift
from dectool.topology.graphs._families import (
    NAMED,
    barbell,
    complete_bipartite,
    named,
    petersen,
    tree,
)
from dectool.topology.graphs._random import erdos_renyi, geometric, random_regular
from dectool.topology.graphs._random_models import barabasi_albert, stochastic_block, watts_strogatz
from dectool.topology.graphs._undirected import (
    complete,
    exponential,
    grid,
    hypercube,
    path,
    ring,
    star,
    torus,
)
from dectool.topology.io._convert import from_graph, from_matrix
from dectool.topology.io._load import load
from dectool.topology.schedules._base_k import base_k, hyper_hypercube, simple_base_k
from dectool.topology.schedules._basic import (
    as_schedule,
    one_peer_exponential,
    periodic,
    random_matching,
    shift_one,
    static,
)
from dectool.topology.schedules._equi import equidyn, equistatic
from dectool.topology.schedules._failing_links import failing_links
from dectool.topology.schedules._imperfect import imperfect
from dectool.topology.schedules._law import Law
from dectool.topology.schedules._matcha import MatchaPlan, matcha, matcha_plan
from dectool.topology.schedules._pairs import (
    alternating_ring,
    geographic_gossip,
    one_peer_hypercube,
    random_pair,
)
from dectool.topology.schedules._random_steps import (
    random_broadcast,
    random_choice,
    random_one_peer,
)
from dectool.topology.schedules._sequences import b_connected, laplacian_sequence
from dectool.topology.schedules._two_level import inner_outer_exponential, inner_outer_ring
from dectool.topology.spectra._effective_neighbors import effective_number_of_neighbors
from dectool.topology.spectra._finite_time import finite_time_length
from dectool.topology.spectra._mean_square import expected_contraction, mean_square_rate
from dectool.topology.spectra._quantities import (
    consensus_rate,
    consensus_rounds,
    dobrushin,
    mixing_time,
)
from dectool.topology.spectra._resistance import effective_resistance
from dectool.topology.weights._fastest_time import ConsensusPlan, fastest_consensus
from dectool.topology.weights._rules import WEIGHTS, Weights

__all__ = [
    "NAMED",
    "TOLERANCE",
    "WEIGHTS",
    "ConsensusPlan",
    "Law",
    "MatchaPlan",
    "Schedule",
    "Topology",
    "Weights",
    "alternating_ring",
    "as_schedule",
    "b_connected",
    "barabasi_albert",
    "barbell",
    "base_k",
    "complete",
    "complete_bipartite",
    "consensus_rate",
    "consensus_rounds",
    "de_bruijn",
    "directed_ring",
    "dobrushin",
    "effective_number_of_neighbors",
    "effective_resistance",
    "equidyn",
    "equistatic",
    "erdos_renyi",
    "expected_contraction",
    "exponential",
    "failing_links",
    "fastest_consensus",
    "finite_time_length",
    "from_graph",
    "from_matrix",
    "geographic_gossip",
    "geometric",
    "grid",
    "hyper_hypercube",
    "hypercube",
    "imperfect",
    "inner_outer_exponential",
    "inner_outer_ring",
    "laplacian_sequence",
    "load",
    "margulis",
    "matcha",
    "matcha_plan",
    "mean_square_rate",
    "mixing_time",
    "named",
    "one_peer_exponential",
    "one_peer_hypercube",
    "paley",
    "path",
    "periodic",
    "petersen",
    "random_broadcast",
    "random_choice",
    "random_digraph",
    "random_lift",
    "random_matching",
    "random_one_peer",
    "random_pair",
    "random_regular",
    "ring",
    "shift_one",
    "simple_base_k",
    "star",
    "static",
    "stochastic_block",
    "torus",
    "tree",
    "watts_strogatz",
]
