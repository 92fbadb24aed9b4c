"""Parser of problems on the command line: bundled data, synthetic problems, and files."""

from __future__ import annotations

from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from dectool import problems
from dectool._utils._text import nearest
from dectool.cli import _specs as specs
from dectool.cli._data_options import FileOptions
from dectool.cli._errors import print_message
from dectool.errors import ArgumentError
from dectool.problems._memory import check_memory

_BUNDLED = {"breast_cancer": problems.breast_cancer, "digits": problems.digits}
_SYNTHETIC = ("averaging", "quadratic")
_LOSSES: dict[str, type[problems.DataProblem]] = {
    "logistic": problems.LogisticRegression,
    "softmax": problems.SoftmaxRegression,
    "least_squares": problems.LeastSquares,
}
_MOST_CLASSES = 20
_NAMED_PARTITIONS = ("contiguous", "shuffled", "by_class")


class Choices(NamedTuple):
    """Options of dataset-based problems, with their defaults."""

    loss: str = "auto"
    l2: float = 0.1
    partition: str = "contiguous"
    objective: str = "mean_of_means"
    bias: bool = True
    standardize: bool = True
    seed: int = 0
    file: FileOptions = FileOptions()


def build(text: str, n: int, choices: Choices) -> problems.Problem:
    """Build the problem that ``--problem`` specifies.

    Args:
        text: "breast_cancer", "digits", "quadratic:d=10,kappa=10", "averaging:d=10", or the path
            of a file: a table or sparse data.
        n: Number of ranks.
        choices: Options of dataset-based problems.

    Raises:
        ArgumentError: There is no such problem, or an option does not apply to it.
        DataError: The file is malformed.

    Example:
        >>> build("quadratic:3", 4, Choices(seed=1))
        Quadratic(n=4, d=3, diagonal)
    """
    name, _, rest = text.partition(":")
    if name in _SYNTHETIC:
        _reject_file_options(name, choices.file)
        _reject_data_options(name, choices)
        return _build_synthetic(name, rest, n, choices.seed)
    data = load(text, choices.file)
    if choices.standardize:
        data = data.standardized()
    cut: problems.partition.Partitioner | str = choices.partition
    if cut not in _NAMED_PARTITIONS:
        cut = specs.parse_partition(choices.partition, choices.seed)
    return _select_loss(choices.loss, data).from_data(
        data,
        n=n,
        l2=choices.l2,
        bias=choices.bias,
        partition=cut,
        seed=choices.seed,
        objective=choices.objective,  # type: ignore[arg-type]
    )


def _reject_file_options(name: str, options: FileOptions) -> None:
    for field, given, default in zip(options._fields, options, FileOptions(), strict=True):
        if given != default:
            raise ArgumentError(
                f"--{field.replace('_', '-')} {given} applies to files, but {name} is built in; "
                "omit it, or pass the path of a file"
            )


def _reject_data_options(name: str, choices: Choices) -> None:
    unsaid = Choices(seed=choices.seed)
    for field, given, default in zip(Choices._fields, choices, unsaid, strict=True):
        if given != default:
            option = f"--no-{field}" if given is False else f"--{field} {given}"
            raise ArgumentError(
                f"{option} applies to datasets, but --problem {name} has none; omit it, or use "
                f"{', '.join(_BUNDLED)} or a file"
            )


def _build_synthetic(name: str, rest: str, n: int, seed: int) -> problems.Problem:
    items = [item if "=" in item else f"d={item}" for item in rest.split(",") if item]
    given = specs.parse_assignments(f"--problem {name}", items, specs.parse_value)
    known = ("d",) if name == "averaging" else ("d", "kappa", "heterogeneity")
    for key in given:
        if key not in known:
            raise ArgumentError(
                f"--problem {name}: unknown parameter {key!r}; {nearest(key, known)}"
            )
    given.setdefault("d", 10)
    if name == "quadratic":
        return problems.Quadratic.random(n, seed=seed, **given)
    d: Any = given["d"]
    if not isinstance(d, int) or d < 1:
        raise ArgumentError(f"--problem averaging: d={d} must be an integer, at least 1")
    check_memory(16 * n * d, f"--problem averaging:d={d} on {n} ranks", "use a smaller d")
    return problems.Averaging(np.random.default_rng(seed).standard_normal((n, d)))


def load(text: str, options: FileOptions) -> problems.Dataset:
    """Load a bundled dataset or a file, and print notes on the auto-detected format.

    Raises:
        ArgumentError: There is no such name or file, or an option does not apply to it.
        DataError: The file is malformed.
    """
    if text in _BUNDLED:
        _reject_file_options(text, options)
        return _BUNDLED[text](standardize=False)
    path = Path(text)
    if text != "-" and not path.exists() and not path.suffix and path.name == text:
        known = nearest(text, (*_BUNDLED, *_SYNTHETIC))
        raise ArgumentError(
            f"problem {text!r} is neither an existing file nor a known name; {known}"
        )
    data = problems.load_data(text, **options.arguments())
    if data.reading is not None and data.reading.notes:
        print_message("Note", "; ".join(data.reading.notes), "bold")
    return data


def _select_loss(loss: str, data: problems.Dataset) -> type[problems.DataProblem]:
    if loss == "auto":
        classes = np.unique(data.y)
        few = classes.size <= _MOST_CLASSES and bool((classes == np.round(classes)).all())
        if not (data.classes or few):
            loss = "least_squares"
        else:
            loss = "logistic" if classes.size <= 2 else "softmax"
    if loss not in _LOSSES:
        raise ArgumentError(f"--loss {loss!r} is unknown; {nearest(loss, ('auto', *_LOSSES))}")
    return _LOSSES[loss]
