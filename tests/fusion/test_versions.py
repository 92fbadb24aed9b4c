"""PyTorch's version counters: a write into a bucket between forward and backward is noticed."""

import copy

import pytest
import torch

import dectool
from dectool import fusion, topology
from dectool.errors import UnsupportedOperation

OVERWRITTEN = "modified by an inplace operation"


def moved(buckets, parameters):
    for parameter, view in zip(parameters, buckets.views, strict=True):
        parameter.data = view


def parameter_by_data():
    weight = torch.nn.Parameter(torch.tensor([1.0, 2.0]))
    buckets = fusion.Buckets([weight])
    moved(buckets, [weight])
    return buckets, weight


def parameter_of_a_view():
    buckets = fusion.Buckets([torch.tensor([1.0, 2.0])])
    return buckets, torch.nn.Parameter(buckets.views[0])


def view_itself():
    buckets = fusion.Buckets([torch.tensor([1.0, 2.0])])
    return buckets, buckets.views[0].requires_grad_()


def made_in_inference_mode():
    with torch.inference_mode():
        buckets = fusion.Buckets([torch.tensor([1.0, 2.0])])
        view = buckets.views[0]
    return buckets, view.requires_grad_()


MADE = [parameter_by_data, parameter_of_a_view, view_itself, made_in_inference_mode]


def by_copy(buckets):
    buckets.copy_from([torch.tensor([3.0, 4.0])])


def by_flat(buckets):
    with torch.no_grad():
        buckets[0].flat[:2] = 3.0


def by_another_view(buckets):
    with torch.no_grad():
        buckets.views[0].add_(1.0)


@pytest.mark.parametrize(
    ("made", "write"),
    [(made, by_copy) for made in MADE]
    + [(made, write) for made in MADE[1:] for write in (by_flat, by_another_view)],
)
def test_writing_before_a_backward_pass_is_an_error(made, write):
    buckets, weight = made()
    loss = (weight**3).sum()
    write(buckets)
    with pytest.raises(RuntimeError, match=OVERWRITTEN):
        loss.backward()


@pytest.mark.parametrize("made", MADE)
def test_writing_after_it_or_before_the_forward_pass_is_none(made):
    buckets, weight = made()
    by_copy(buckets)
    (weight**3).sum().backward()
    by_copy(buckets)
    assert weight.grad.tolist() == [27.0, 48.0]


def test_a_parameter_that_has_left_its_bucket_is_its_own():
    buckets, weight = parameter_by_data()
    weight.data = torch.tensor([1.0, 2.0])
    loss = (weight**3).sum()
    by_copy(buckets)
    loss.backward()
    assert weight.grad.tolist() == [3.0, 12.0]


def test_copies_have_memory_and_parameters_of_their_own():
    buckets, weight = parameter_by_data()
    other = copy.deepcopy(buckets)
    loss = (weight**3).sum()
    by_copy(other)
    loss.backward()
    assert weight.grad.tolist() == [3.0, 12.0]
    assert other.views[0].tolist() == [3.0, 4.0]


def test_an_average_of_what_requires_a_gradient_refuses_a_backward_pass():
    def program(comm):
        weight = torch.full((2,), 1.0 + comm.rank, requires_grad=True)
        means = comm.neighbor_allreduce(weight), comm.allreduce(weight)
        for mean in means:
            with pytest.raises(UnsupportedOperation, match="differentiable"):
                mean.sum().backward()
        with torch.no_grad():
            means += comm.neighbor_allreduce(weight), comm.allreduce(weight)
        return [(mean.requires_grad, mean.tolist()) for mean in means]

    values = dectool.run(program, backend="sim", topology=topology.complete(2)).values
    assert values == [[(True, [1.5, 1.5])] * 2 + [(False, [1.5, 1.5])] * 2] * 2
