"""Cluster networks whose links are shared by concurrent messages.

``Fabric`` and ``Link`` describe the hardware; ``_wiring`` and ``_graph`` turn that into directed
links and routes; ``_traffic`` moves the messages of a run at the rates that ``_sharing`` solves.
``_collective`` predicts collectives from measurements, and ``_collective_calls`` runs them.
"""

from dectool.sim.fabric._collective import CollectiveTimes
from dectool.sim.fabric._fabric import Fabric
from dectool.sim.fabric._link import Link
from dectool.sim.fabric._usage import LinkUsage

__all__ = ["CollectiveTimes", "Fabric", "Link", "LinkUsage"]
