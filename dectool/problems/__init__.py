r"""Objectives with known optima, neural networks, datasets, and IID or non-IID partitions.

Every problem is the mean of n local functions, one per rank; see `Problem` for the interface, and
`from_functions` to define your own.

Example:
    >>> from dectool import problems
    >>> data = problems.breast_cancer()
    >>> p = problems.LogisticRegression.from_data(data, n=16, l2=0.01, bias=True)
    >>> x = p.initial(rank=3)
    >>> p.grad(x, rank=3).shape, p.optimum.shape
    ((31,), (31,))
"""

from dectool.problems import partition
from dectool.problems._oracle import Oracle
from dectool.problems._problem import Curvature, Problem
from dectool.problems._regularizers import L1, Box, Regularizer
from dectool.problems.data._bundled import breast_cancer, digits, mnist
from dectool.problems.data._csv import load_csv
from dectool.problems.data._data_file import load_data
from dectool.problems.data._dataset import Dataset
from dectool.problems.data._libsvm import load_libsvm
from dectool.problems.objectives import _modified  # noqa: F401 (fills MODIFIERS)
from dectool.problems.objectives._averaging import Averaging
from dectool.problems.objectives._classifier import Classifier
from dectool.problems.objectives._composite import Composite
from dectool.problems.objectives._data_problem import DataProblem
from dectool.problems.objectives._functions import from_functions
from dectool.problems.objectives._least_squares import LeastSquares
from dectool.problems.objectives._logistic import LogisticRegression
from dectool.problems.objectives._quadratic import Quadratic
from dectool.problems.objectives._rank_subset import Among
from dectool.problems.objectives._softmax import SoftmaxRegression
from dectool.problems.torch._network import Network

__all__ = [
    "L1",
    "Among",
    "Averaging",
    "Box",
    "Classifier",
    "Composite",
    "Curvature",
    "DataProblem",
    "Dataset",
    "LeastSquares",
    "LogisticRegression",
    "Network",
    "Oracle",
    "Problem",
    "Quadratic",
    "Regularizer",
    "SoftmaxRegression",
    "breast_cancer",
    "digits",
    "from_functions",
    "load_csv",
    "load_data",
    "load_libsvm",
    "mnist",
    "partition",
]
