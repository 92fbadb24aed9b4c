"""Published convergence bounds of each algorithm, evaluated for a problem and a topology."""

from __future__ import annotations

from collections.abc import Callable, Iterator

from dectool._user_code._caches import holds_caches
from dectool.algorithms import (
    ATC,
    CTA,
    D2,
    DGD,
    EXTRA,
    LEAD,
    NIDS,
    PGEXTRA,
    SSDA,
    Algorithm,
    AllReduceGD,
    ATCGradientTracking,
    ChebyshevGossip,
    CHOCOGossip,
    DIGing,
    ExactDiffusion,
    Gossip,
    PushSum,
    SemiATCGradientTracking,
    ShiftRegisterGossip,
)
from dectool.errors import ArgumentError
from dectool.problems import Problem
from dectool.theory._arguments import check_algorithm, check_problem
from dectool.theory._bound import Bound
from dectool.theory._bounds_averaging import (
    chebyshev_bounds,
    gossip_bounds,
    push_sum_bounds,
    shift_register_bounds,
)
from dectool.theory._bounds_compressed import choco_bounds, lead_bounds
from dectool.theory._bounds_descent import allreduce_bounds, dgd_bounds, diffusion_bounds
from dectool.theory._bounds_exact import d2_bounds, extra_bounds, nids_bounds, ssda_bounds
from dectool.theory._bounds_tracking import tracking_bounds
from dectool.theory._constants import Facts
from dectool.topology import Schedule, Topology, as_schedule

_Maker = Callable[[Facts], Iterator[Bound]]

_MAKERS: dict[type[Algorithm], _Maker] = {
    Gossip: gossip_bounds,
    ChebyshevGossip: chebyshev_bounds,
    ShiftRegisterGossip: shift_register_bounds,
    PushSum: push_sum_bounds,
    CHOCOGossip: choco_bounds,
    LEAD: lead_bounds,
    AllReduceGD: allreduce_bounds,
    DGD: dgd_bounds,
    ATC: diffusion_bounds,
    CTA: diffusion_bounds,
    EXTRA: extra_bounds,
    PGEXTRA: extra_bounds,
    NIDS: nids_bounds,
    ExactDiffusion: nids_bounds,
    D2: d2_bounds,
    SSDA: ssda_bounds,
    DIGing: tracking_bounds,
    SemiATCGradientTracking: tracking_bounds,
    ATCGradientTracking: tracking_bounds,
}
_VARYING = {Gossip, DIGing, AllReduceGD}


@holds_caches
def bounds(
    algorithm: Algorithm, problem: Problem, topology: Topology | Schedule
) -> tuple[Bound, ...]:
    r"""Return the published convergence bounds of an algorithm, with their assumptions checked.

    The bounds are on step sizes, contraction factors and distances from the optimum. They are worst
    cases over all problems and topologies with the same constants, so a run usually does much
    better. :func:`dectool.theory.rate` and :func:`dectool.theory.largest_stable_lr` compute the
    actual values for a specific problem and topology.

    Args:
        algorithm: The algorithm, with its hyperparameters.
        problem: n local functions; the theorems use its ``L``, ``L_max``, ``mu`` and ``mu_min``.
        topology: A topology, or a periodic schedule. Theorems for static topologies give no bound
            for a schedule.

    Returns:
        One bound per guarantee, whether or not its assumptions hold; see :attr:`Bound.applies`.
        Empty for random schedules, for problems with a nonsmooth term, and for algorithms without
        an implemented theorem with explicit constants.

    Raises:
        ArgumentError: Problem and topology have different sizes.
        ArgumentTypeError: ``algorithm`` or ``problem`` has the wrong type.

    Example:
        >>> from dectool import algorithms, problems, topology
        >>> q = problems.Quadratic(h=[[1.0], [2.0], [3.0], [4.0]], b=[[0.0], [1.0], [2.0], [3.0]])
        >>> first, *_ = bounds(algorithms.EXTRA(lr=0.1), q, topology.ring(4))
        >>> first
        <Bound on the step size of EXTRA: 0.166666667>
        >>> print(first)
        with lr < 2 lambda_min((I + W)/2) / L_max = 0.166666667 it converges to an optimum (W. Shi,
        Q. Ling, G. Wu & W. Yin, SIAM J. Optim. 25(2), 2015, Theorem 3.3)
        ok   W symmetric: it is
        ok   rows and columns of W sum to 1: it is
        ok   lambda_2 < 1: lambda_2 = 0.333333
        ok   lambda_min > -1: lambda_min = -0.333333
        ok   every f_i convex: mu_min = 1

    References:
        Each bound cites its source, with the theorem number if the text was available. The other
        formulas were checked numerically on random problems.
    """
    check_algorithm(algorithm)
    check_problem(problem)
    schedule = as_schedule(topology)
    if schedule.size != problem.size:
        raise ArgumentError(
            f"topology is a {schedule.name} with {schedule.size} ranks, but the problem has "
            f"{problem.size}; build both for the same number of ranks"
        )
    # Look up the exact type: a subclass may change the update rule that a theorem is about.
    kind = type(algorithm)
    maker = _MAKERS.get(kind)
    if maker is None or schedule.period is None or problem.regularizer is not None:
        return ()
    if schedule.period > 1 and kind not in _VARYING:
        return ()
    return tuple(maker(Facts(algorithm, problem, schedule)))
