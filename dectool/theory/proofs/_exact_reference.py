"""The periodic run from which all vectors are measured.

With the state s(t) in phase t, the conserved quantities c(t) and this *reference* are defined by

    (R11) c(t + 1)' s(t + 1) = c(t)' s(t) whatever the unknown calls return; c has the period too,
    (R12) s(t + period) = s(t) for all draws, with no noise, and zeros for compressors and delays,
    (R13) outputs and points of gradients equal the optimum, if the claim is exact.

(R12) also requires the conserved values of the run, so those of their difference are 0.
"""

from __future__ import annotations

from dectool.theory.proofs._exact_algebra import (
    Matrix,
    Row,
    add,
    eliminate,
    evaluate,
    find_relations,
    substitute,
)
from dectool.theory.proofs._exact_recursion import (
    Call,
    Data,
    Recursion,
    Signals,
    Vector,
    require,
    stack,
)


def find_conserved(recursion: Recursion, part: dict[str, Matrix]) -> list[list[Row]]:
    """Return for each phase the c of (R11), which stay 0 if those of phase 0 are.

    The search repeats, since a quantity may be conserved only because another one is 0.
    """
    phases = range(len(recursion.period))
    conserved: list[list[Row]] = [[] for _ in phases]
    count = 0
    while True:
        signals = Signals(part)
        states = [signals.create(len(recursion.get_fields(t)), conserved[t]) for t in phases]
        places = [(t, i) for t in phases for i in range(len(states[t]))]
        changes = []
        for t, step in enumerate(recursion.period):
            then = (t + 1) % len(phases)
            for after in signals.run(step, recursion.get_fields(t), states[t]).after:
                change: list[list[Row]] = [[{}] * len(state) for state in states]
                change[t] = states[t]
                change[then] = add(1, change[then], -1, after)
                changes.append(stack(change))
        relations = find_relations(changes, len(places))
        if len(relations) == count:
            return conserved
        count = len(relations)
        conserved = [
            [{places[k][1]: c for k, c in row.items() if places[k][0] == t} for row in relations]
            for t in phases
        ]


class Reference:
    """The linear equations of the reference in a part.

    The first unknowns are ``arbitrary``: the start, the optimum, and the local gradients there.
    """

    def __init__(
        self, recursion: Recursion, claim: Data, part: dict[str, Matrix], conserved: list[Row]
    ) -> None:
        self.recursion = recursion
        signals = Signals(part)
        x0, start = self._run_start(signals, claim["common start"])
        self.point = signals.average(signals.create() if recursion.has_gradient else x0)
        local = signals.create()
        self.mean = signals.average(local)
        self.gradient = self.mean if "heterogeneity" in recursion.assumed else local
        if "prox" not in recursion.used:
            self.gradient = add(1, self.gradient, -1, self.mean)
        self.arbitrary = signals.count
        fields = [recursion.get_fields(t) for t in range(len(recursion.period))]
        states = [signals.create(len(names)) for names in fields]
        self.traces = list(map(signals.run, recursion.period, fields, states))
        self.calls = [call for trace in self.traces for call in trace.calls]
        self.following = [*states[1:], states[0]]
        self.conservation = evaluate(conserved, add(1, states[0], -1, start))

    def _run_start(self, signals: Signals, is_common: bool) -> tuple[Vector, list[Row]]:
        """Return the starting points, and a state that covers all cases of the first steps."""
        x0 = signals.average(signals.create()) if is_common else signals.create()
        state = x0
        fields = ["x0"]
        for step in self.recursion.start:
            cases = [x0 + after for after in signals.run(step, fields, state).after]
            fields = step.next_fields
            rows = signals.create(1 + len(fields), find_relations(cases, len(cases[0])))
            x0 = rows[: signals.width]
            state = rows[signals.width :]
        return x0, state

    def check_optimum(self) -> None:
        """Require a solution of (R12) and (R13) for all values of the arbitrary unknowns."""
        equations = list(self.conservation)
        averages = [call for call in self.calls if call.line.operator in self.recursion.intervals]
        equations += stack(self._list_equations(call) for call in self.calls)
        for trace, following in zip(self.traces, self.following, strict=True):
            equations += stack(add(1, after, -1, following) for after in trace.after)
            equations += stack(add(1, output, -1, self.point) for output in trace.outputs)
        # If the ranks send equal vectors, the unknown matrices do not matter.
        if self._is_solvable(equations + stack(call.given + call.result for call in averages)):
            return
        failure = "the recursion cannot rest at the claimed limit"
        name = self.recursion.find_only_matrix()
        require(name, failure)
        # The decrease of V makes solutions unique at each eigenvalue. So they exist where some
        # minors vanish: polynomials in the eigenvalue, of degree len(averages) at most.
        low, high = self.recursion.intervals[str(name)]
        for k in range(len(averages) + 1):
            eigenvalue = low + (high - low) * k / len(averages)
            mixed = stack(add(1, call.result, -eigenvalue, call.given) for call in averages)
            require(self._is_solvable(equations + mixed), failure)

    def _list_equations(self, call: Call) -> list[Row]:
        """Return the rows that (R12) and (R13) set to 0 for a call; none for an average."""
        if call.line.operator == "grad":
            return add(1, call.given + call.result, -1, self.point + self.gradient)
        if call.line.operator == "prox":
            shifted = add(1, self.point, -call.line.parameter, self.mean)
            return add(1, call.given + call.result, -1, shifted + self.point)
        return [] if call.line.operator in self.recursion.intervals else call.given + call.result

    def _is_solvable(self, equations: list[Row]) -> bool:
        """Return whether equations such as (R12) leave the arbitrary unknowns free."""
        return all(index >= self.arbitrary for index in eliminate(sorted(equations, key=len)))

    def check_periodic(self) -> None:
        """Require that every periodic run of the averaged recursion satisfies (R12)."""
        given = list(self.conservation)
        needed = []
        for t, trace in enumerate(self.traces):
            residual = self.following[t]
            for k, (chance, _) in enumerate(self.recursion.period[t].cases):
                residual = add(1, residual, -chance, trace.after[k])
                needed += add(1, trace.after[k], -1, self.following[t])
                needed += add(1, trace.outputs[k], -1, trace.outputs[0])
            given += residual
        for call in self.calls:
            if call.line.operator not in ("grad", "prox", *self.recursion.intervals):
                given += self.recursion.compute_error(call)
                needed += call.given
        solved = eliminate(sorted(given, key=len))
        rests = not any(substitute(row, solved) for row in needed)
        require(rests, "draws, compressors or delays disturb the limit")
