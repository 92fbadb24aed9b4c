"""Device arrays, here on CPU tensors, give NumPy's values, shapes and dtypes."""

import copy
import inspect
import pickle

import numpy as np
import pytest
import torch

from dectool._device_arrays import _host_views, _indexing
from dectool._device_arrays._device import ArrayDevice
from tests.algorithms.numpy_oracle import check_source, write_generated, write_single
from tests.vectorizer import idioms


def lines(*templates):
    return [line for text in templates for line in text.strip().splitlines()]


@pytest.fixture
def fallbacks():
    return []


@pytest.fixture
def device(fallbacks):
    return ArrayDevice(torch.device("cpu"), fallbacks.append)


@pytest.mark.parametrize("line", lines(idioms.NUMBERS, idioms.VECTORS))
def test_expressions(line):
    check_source(write_single(f"result = {line}"), 4, "f4")


@pytest.mark.parametrize("line", lines(idioms.STATEMENTS))
def test_statements(line):
    check_source(write_single(line), 5, "f8")


# The newest NumPy advises against two of these idioms, which still work.
allows_old_idioms = pytest.mark.filterwarnings(
    "ignore:np.append converted Python numeric scalars:FutureWarning",
    "ignore:Setting the shape on a NumPy array:DeprecationWarning",
)


@allows_old_idioms
@pytest.mark.parametrize(("size", "dtype"), [(4, "f8"), (5, "f4")])
@pytest.mark.parametrize("line", lines(idioms.ON_DEVICE))
def test_views_ties_and_mixed_types_stay_on_the_device(line, size, dtype):
    assert check_source(write_single(line), size, dtype) == []


@pytest.mark.parametrize("line", lines(idioms.THROUGH_HOST))
def test_a_fallback_loses_no_write(line):
    assert len(check_source(write_single(line), 4, "f8")) == 1


def check_generated(seeds):
    for seed in seeds:
        check_source(write_generated(seed), (1, 4, 5, 20)[seed % 4], "f8")


def test_generated_steps():
    check_generated(range(40))


@allows_old_idioms
@pytest.mark.slow
def test_many_generated_steps():
    check_generated(range(40, 1000))


def test_a_fallback_names_its_line_once(device, fallbacks):
    x = device.upload(np.arange(4.0))
    line = inspect.currentframe().f_lineno + 2
    for _ in range(3):
        assert np.percentile(x, 50) == 1.5
    assert len(fallbacks) == 1
    assert fallbacks[0].startswith(f"{__file__}:{line}: numpy.percentile falls back to the CPU")


def test_a_large_operand_warns_unless_it_is_moved(device, fallbacks):
    large = np.ones(1 << 15)
    x = device.upload(large)
    assert x @ np.asarray(large, like=x) == len(large)
    assert not fallbacks
    assert x @ large == len(large)
    assert "like=x" in fallbacks[0]


def test_a_cached_operand_follows_its_contents(device):
    x, weights = device.upload(np.ones(2)), np.ones(2)
    assert x @ weights == 2
    weights[0] = 5
    assert x @ weights == 6


def test_a_mirror_ends_with_its_last_view(device):
    x = device.upload(np.zeros(3))
    tail = np.asarray(x)[1:]
    assert x.read().untyped_storage() in _host_views._mirrors
    tail += 1
    del tail
    assert x.sum() == 2
    assert x.read().untyped_storage() not in _host_views._mirrors


def test_repeated_positions_get_one_value():
    """CPU kernels write in order, so the other tests cannot show this."""
    index = (torch.tensor([2, 0, -1, 0]),)
    assert _indexing._keep_last(torch.zeros(3), index, torch.arange(4.0)).tolist() == [2, 3, 2, 3]


@pytest.mark.parametrize(
    ("mistake", "error"),
    [
        (lambda x: x + np.ones(2), ValueError),
        (lambda x: x[[3]], IndexError),
        (lambda x: x[3], IndexError),
        (lambda x: bool(x > 0), ValueError),
        (lambda x: len(x[0]), TypeError),
        (lambda x: x.sum(axis=1), np.exceptions.AxisError),
        (lambda x: np.linalg.solve(np.outer(x, x), x), np.linalg.LinAlgError),
        (lambda x: np.add(x, 0.5, out=x.astype(int)), TypeError),
    ],
)
def test_mistakes_raise_the_errors_of_numpy(device, mistake, error):
    for x in (np.ones(3), device.upload(np.ones(3))):
        with pytest.raises(error):
            mistake(x)


def test_copies_are_independent(device):
    x = device.upload(np.zeros(2))
    copies = copy.copy(x), copy.deepcopy(x), pickle.loads(pickle.dumps(x))
    x += 1
    assert [one.tolist() for one in copies] == [[0, 0]] * 3
    assert type(copies[2]) is np.ndarray


@pytest.mark.filterwarnings("ignore")
def test_a_write_that_would_be_lost_raises():
    rows = ArrayDevice(torch.device("cpu"), print).upload(np.eye(3))
    with pytest.raises(UserWarning, match="shuffling"):
        np.random.default_rng(0).shuffle(rows)
    with pytest.raises(AttributeError, match=r"use np\.resize"):
        rows.resize(9)


@pytest.mark.parametrize("ufunc", [np.divide, np.floor_divide])
def test_a_divisor_is_never_a_number_on_the_host(device, monkeypatch, ufunc):
    """CUDA would multiply by its reciprocal."""
    from dectool._device_arrays._ufuncs import UFUNCS

    kinds, divide = [], UFUNCS[ufunc.__name__]
    monkeypatch.setitem(UFUNCS, ufunc.__name__, lambda a, b: kinds.append(type(b)) or divide(a, b))
    x = device.upload(49.0 * np.arange(4))
    assert np.asarray(ufunc(x, 49)).tolist() == [0, 1, 2, 3]
    assert [kind.__name__ for kind in kinds] == ["Tensor"]


def test_layers_are_views_on_the_device(device, fallbacks):
    from dectool.problems._arrays import split_layers

    x = device.upload(np.zeros(7))
    layers = split_layers(x, {"scale": (), "weight": (2, 3)})
    layers["weight"].transpose(1, 0)[0] = 1
    assert not fallbacks
    assert np.asarray(x).tolist() == [0, 1, 0, 0, 1, 0, 0]
