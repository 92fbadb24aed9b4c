"""Theoretical predictions for an algorithm on a given problem and topology.

Convergence: :func:`iteration` and :func:`rate` give the iteration map and its rate,
:func:`fixed_point` the limit, and :func:`largest_stable_lr` the range of stable step sizes.
:func:`predict` combines rate and limit, and :func:`compare` validates a history against its result.

Worst cases: :func:`certify` proves a rate for a class of functions and mixing matrices,
:func:`plot_rates` draws such rates, and :func:`tune` finds the best hyperparameters for a class or
a problem. :func:`bounds` evaluates published convergence bounds.

Gradient noise: :func:`steady_state`, :func:`mean_square_error` after a given number of steps, and
:func:`transient_time` relative to all-reduce SGD. These three, :func:`rate` and
:func:`largest_stable_lr` also accept random graphs.

Communication cost: :func:`seconds_per_round` of gossip and :func:`cost_to_accuracy`.

Step time with stragglers: with a barrier (:func:`expected_maximum`), with neighbor synchronization
(:func:`cycle_time` for constant compute times, :func:`exponential_cycle_time` for random ones), or
without synchronization (:func:`asynchronous_throughput`).

:mod:`dectool.theory.claims` checks published results numerically.
"""

from dectool.theory import claims
from dectool.theory._bound import Assumption, Bound
from dectool.theory._bounds import bounds
from dectool.theory._compare import Agreement, compare
from dectool.theory._cost import Cost, cost_to_accuracy
from dectool.theory._cycle_times import critical_circuit, cycle_time
from dectool.theory._evidence import Check, Curve, Evidence, Verdict
from dectool.theory._fixed_point import FixedPoint, fixed_point
from dectool.theory._iteration import Iteration, iteration, iteration_matrix, rate
from dectool.theory._jump_chain import exponential_cycle_time
from dectool.theory._linearize import linearize
from dectool.theory._noise import SteadyState, steady_state
from dectool.theory._order_statistics import (
    expected_maximum,
    expected_order_statistic,
    variance_of_maximum,
)
from dectool.theory._predict import Prediction, predict
from dectool.theory._round_time import seconds_per_round
from dectool.theory._stability import largest_stable_lr
from dectool.theory._stragglers import (
    asynchronous_speedup,
    asynchronous_throughput,
    local_sgd_round_time,
    synchronous_throughput,
)
from dectool.theory._transient import mean_square_error, transient_time
from dectool.theory._tune import Tuning, tune
from dectool.theory.proofs._certify import certify
from dectool.theory.proofs._plot import plot_rates
from dectool.theory.proofs._proof import Proof

__all__ = [
    "Agreement",
    "Assumption",
    "Bound",
    "Check",
    "Cost",
    "Curve",
    "Evidence",
    "FixedPoint",
    "Iteration",
    "Prediction",
    "Proof",
    "SteadyState",
    "Tuning",
    "Verdict",
    "asynchronous_speedup",
    "asynchronous_throughput",
    "bounds",
    "certify",
    "claims",
    "compare",
    "cost_to_accuracy",
    "critical_circuit",
    "cycle_time",
    "expected_maximum",
    "expected_order_statistic",
    "exponential_cycle_time",
    "fixed_point",
    "iteration",
    "iteration_matrix",
    "largest_stable_lr",
    "linearize",
    "local_sgd_round_time",
    "mean_square_error",
    "plot_rates",
    "predict",
    "rate",
    "seconds_per_round",
    "steady_state",
    "synchronous_throughput",
    "transient_time",
    "tune",
    "variance_of_maximum",
]
