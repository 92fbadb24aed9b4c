"""Time to a target loss in a simulated study, against the same study on two rate-limited hosts.

The script is ``examples/train_lm.py``. The simulator is told the rate of the links, and measures
the computation itself. The hosts need root.

Most real runs are faster than simulated, probably because the emulated link passes a burst of up to
72 KiB after each pause.

    python -m benchmarks.predictions.study_hosts [MBIT_PER_SECOND [REPORT.html]]
"""

from __future__ import annotations

import sys

import dectool
from benchmarks._harness.emulated_hosts import Lab, why_no_lab
from dectool import sim

STrateGIES = ("ddp", "awc:minmax8", "diloco:every=10")
STUDY = {"n": 2, "args": ["--steps", 200], "metric": r"val loss (\S+)", "processes": 1}


def main() -> None:
    if (reason := why_no_lab()) is not None:
        print(f"not measured: {reason}")
        return
    script, rate = "examples/train_lm.py", float([*sys.argv[1:], 10][0]) * 1e6 / 8
    network = sim.AlphaBeta(latency=1e-4, bandwidth=rate * 1448 / 1514)  # TCP's payload
    simulated = dectool.compare(STrateGIES, script, networks={"simulated": network}, **STUDY)
    with Lab(2, rate=rate) as lab:
        hosts = {"hosts": lab.addresses, "launcher": lab.launcher}
        env = {**lab.variables, "OMP_NUM_THREADS": "1"}
        real = dectool.compare(STrateGIES, script, backend="mpi", env=env, **hosts, **STUDY)
    both = simulated + real
    target = both.about["target"] = max(one.final for one in both.ranking())  # all reach it
    print(f"| strategy | steps to {target:.2f} | simulated | real | error |\n|---|---|---|---|---|")
    for name in STrateGIES:
        ours, theirs = (part.ranking(target=target)[name] for part in (simulated, real))
        times = ours.time_to_target, theirs.time_to_target
        cells = f"{times[0]:.2f} s | {times[1]:.2f} s | {times[0] / times[1] - 1:+.1%}"
        print(f"| `{name}` | {ours.steps_to_target:g}, {theirs.steps_to_target:g} | {cells} |")
    if sys.argv[2:]:
        both.to_html(sys.argv[2])


if __name__ == "__main__":
    main()
