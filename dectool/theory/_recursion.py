"""The recursion that a prediction linearizes, evaluated with the problem's own gradients."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, final

import numpy as np

from dectool._runtime._run import run
from dectool._utils._types import Floats
from dectool.algorithms import State
from dectool.communicator import Communicator
from dectool.problems import Oracle
from dectool.theory._predict import Prediction
from dectool.theory._stepper import Stepper


@final
class Recursion:
    """The steps of the predicted algorithm on the predicted problem and topology.

    Args:
        prediction: Gives the algorithm, the problem and the topology.
        x0: Starting points, shape (n, d); their dtype is that of the iterates.
        seed: Seed of the run.
        watch: Called with the number of steps taken and the state, after each step.
    """

    def __init__(
        self,
        prediction: Prediction,
        x0: np.ndarray[Any, Any],
        seed: int,
        watch: Callable[[int, State], None] = lambda step, state: None,
    ) -> None:
        self._prediction = prediction
        self._x0 = x0
        self._seed = seed
        self._watch = watch
        self._state: State | None = None
        self._step = 0

    def iterates(self, steps: Sequence[int]) -> Floats:
        """Advance to the last of the ascending ``steps``; return the iterates there, (K, n, d).

        Iterates after an overflow are NaN.
        """
        algorithm, schedule = self._prediction.algorithm, self._prediction._found.schedule
        new_oracle = partial(Oracle, problem=self._prediction.problem)
        found = np.full((len(steps), *self._x0.shape), np.nan)

        def program(comm: Communicator) -> None:
            stepper = Stepper(comm, algorithm, schedule, new_oracle)
            if self._state is None:
                self._state = stepper.init(self._x0)
            for row, stop in enumerate(steps):
                while self._step < stop:
                    if not np.isfinite(self._state["x"]).all():
                        return
                    self._state = stepper.step(self._state, self._step)
                    self._step += 1
                    self._watch(self._step, self._state)
                found[row] = self._state["x"]

        run(program, schedule.size, backend="stacked", topology=schedule, seed=self._seed)
        return found
