"""Multiplying f by c and dividing lr by c changes no iterate, and so no prediction."""

import numpy as np
import pytest

import dectool
from dectool import algorithms, problems, theory, topology

H = np.array([[0.5], [3.0], [1.0], [2.0]])
B = np.array([[1.0], [-2.0], [4.0], [0.5]])
RING = topology.ring(4)


def predict(kind, graphs, c):
    setting = kind(lr=0.02 / c), problems.Quadratic(h=c * H, b=c * B), graphs
    return (
        theory.rate(*setting),
        theory.mean_square_error(*setting, 100, noise=0.3 * c),
        theory.steady_state(*setting, 0.3 * c).variance,
    )


@pytest.mark.slow
@pytest.mark.sample
@pytest.mark.parametrize("c", [1e-6, 1e6])
@pytest.mark.parametrize("graphs", [RING, topology.random_pair(RING)], ids=["fixed", "random"])
@pytest.mark.parametrize("kind", [algorithms.DIGing, algorithms.DmSGD])
def test_predictions_do_not_depend_on_the_scale_of_the_loss(kind, graphs, c):
    np.testing.assert_allclose(predict(kind, graphs, c), predict(kind, graphs, 1.0), rtol=1e-8)


def test_the_public_matrix_and_limit_are_in_the_units_of_the_state():
    method = algorithms.DmSGD(lr=1e-7)
    problem = problems.Quadratic(h=1e6 * H, b=1e6 * B)
    states = [dectool.solve(method, problem, topology=RING, steps=k).state for k in (3, 4, 600)]
    iteration = theory.iteration(method, problem, RING)
    before, after, last = map(iteration.pack, states)
    np.testing.assert_allclose(iteration.matrix @ before + iteration.constant, after, rtol=1e-10)
    limit = theory.fixed_point(method, problem, RING)
    np.testing.assert_allclose(iteration.pack(limit.state), last, rtol=1e-8)
