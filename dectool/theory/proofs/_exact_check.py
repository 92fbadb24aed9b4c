"""Checks that a Lyapunov function V decreases.

All vectors are measured from the reference, and all products are summed over the coordinates.

    (R2)  V = s' P s + weights' psi

has one P for each phase and part. s stacks the state "memory" steps earlier and the values of the
lines since then; with "remember", the point and the error of one gradient of the previous step;
and with a heterogeneity, zeta. The check is that

    (R1)  E V(next) - rate^2 V + sum of multiplier * constraint <= 0

for all values of the unknowns. In a run, every constraint has a nonnegative expectation:

- (R4), "pairs", is psi_a - psi_b + <u_b - mu y_b, (L y_b - u_b) - (L y_a - u_a)> for gradients u
  at points y that have the same reference (Taylor, Hendrickx & Glineur, Math. Program. 161, 2017).
  With the Bregman divergence f, (R3) is psi = (L - mu) (f - mu |y|^2 / 2) - |u - mu y|^2 / 2 >= 0.
- (R5), "R", is (v - low z)' R (high z - v) for disagreements v = W z and a positive definite R.
- (R6), "S", is z' (S - S') v for a symmetric W. If fixed, it keeps "bands" of eigenvalues apart.
- (R7), "bounds", is b |z|^2 - |e|^2 for an operator with the result c z + e.
- (R8), "orthogonal", is any multiple of <c z + e, e> for a projection.
- (R9), "uncorrelated", is any multiple of the product of an unbiased e with s, with an earlier
  error, or with another rank's e.

A floor has rate 1, adds "error" * |output|^2 - "bias" * |zeta|^2, and has the variance in place of
b |z|^2 for noise. Let tau be the sum of the noise's multipliers per step. As V >= 0, K steps give

    (R10) mean of E |output|^2 <= (tau * variance + bias * heterogeneity) / error + O(1 / K)
"""

from __future__ import annotations

from collections import defaultdict
from fractions import Fraction
from itertools import pairwise
from typing import Any

from dectool.theory.proofs._exact_algebra import (
    Form,
    Matrix,
    Row,
    add,
    combine,
    eliminate,
    evaluate,
    find_relations,
    is_positive,
    multiply,
    substitute,
)
from dectool.theory.proofs._exact_recursion import (
    Call,
    Data,
    Line,
    Recursion,
    Signals,
    Vector,
    check_fields,
    read_matrix,
    require,
    stack,
)
from dectool.theory.proofs._exact_reference import Reference, find_conserved


class ExactWindow:
    """A step and what V remembers of earlier ones, in a part.

    Attributes:
        calls: The calls by name; "g1@2" is the call g1 of two steps earlier.
        sites: For each call, the phases and names of the lines that it may come from.
        before: The arguments of P before the step.
        after: Those after it, in each case.
        held: The gradients whose psi is in V before the step.
        kept: Those after it, in each case.
    """

    def __init__(
        self,
        recursion: Recursion,
        certificate: Data,
        signals: Signals,
        conserved: list[list[Row]],
        phase: int,
    ) -> None:
        self.signals = signals
        self.calls: dict[str, Call] = {}
        self.sites: dict[str, set[tuple[int, str]]] = {}
        self.zeta: Vector = []
        if "heterogeneity" in recursion.assumed:
            self.zeta = signals.create(1, [dict.fromkeys(range(signals.width), Fraction(1))])
        ages = range(certificate["memory"], -1, -1)
        phases = [(phase - age) % len(recursion.period) for age in ages]
        first = signals.create(len(recursion.get_fields(phases[0])), conserved[phases[0]])
        state = first
        traces = []
        gradients = []
        for age, t in zip(ages, phases, strict=True):
            traces.append(signals.run(recursion.period[t], recursion.get_fields(t), state))
            state = traces[-1].after[0]
            for call in traces[-1].calls:
                name = f"{call.line.name}@{age}" if age else call.line.name
                self.calls[name] = call
                self.sites[name] = {(t, call.line.name)}
                if call.line.operator == "grad":
                    gradients.append((age, name))
                    if self.zeta:
                        self.calls[name] = call._replace(result=add(1, call.result, -1, self.zeta))
        values = [stack(trace.values) for trace in traces]
        self.outputs = traces[-1].outputs
        self.before = first + stack(values[:-1])
        self.after = [after + stack(values[1:]) for after in traces[0].after]
        self.held = [name for age, name in gradients if age > 0]
        self.kept = [[name for age, name in gradients if age < ages[0]] for _ in self.after]
        if "remember" in certificate:
            self._remember(recursion, certificate["remember"], phase)
        for rows in (self.before, *self.after):
            rows.extend(self.zeta)

    def _remember(self, recursion: Recursion, names: list[list[str]], phase: int) -> None:
        """Append the point and the error of one gradient to the s of (R2), and hold its psi."""
        for after, kept, name in zip(self.after, self.kept, names[phase], strict=True):
            call = self.get_gradient(name)
            after.extend(call.given + recursion.compute_error(call))
            kept.append(name)
        previous = (phase - 1) % len(recursion.period)
        call = Call(Line("", "grad", "", Fraction(0)), self.signals.create(), self.signals.create())
        self.calls["@last"] = call
        self.sites["@last"] = {(previous, name) for name in names[previous]}
        self.before += call.given + recursion.compute_error(call)
        self.held.append("@last")

    def get_gradient(self, name: str) -> Call:
        """Return a call that must be a gradient."""
        is_gradient = name in self.calls and self.calls[name].line.operator == "grad"
        require(is_gradient, f"{name} is no gradient")
        return self.calls[name]


class Checker:
    """The conditions of one theorem."""

    def __init__(self, theorem: Data) -> None:
        self.recursion = Recursion(theorem)
        self.claim = check_fields(theorem["claim"], ["rate", "floor", "exact", "common start"])
        known = ["memory", "remember", "bands", "error", "bias", "steps"]
        self.certificate = check_fields(theorem["certificate"], known)
        self.width = self.recursion.ranks or 1
        self.rate = Fraction(self.claim.get("rate", 1))
        known = ["P", "weights", "pairs", "averages", "bounds", "orthogonal", "uncorrelated"]
        self.steps = [check_fields(step, known) for step in self.certificate["steps"]]

    def check(self) -> None:
        """Raise a ``ProofError`` unless (R1), (R12) and any claimed (R10) and (R13) hold."""
        recursion = self.recursion
        require(len(self.steps) == len(recursion.period), "the certificate has another period")
        if self.certificate["memory"]:
            is_plain = not recursion.is_random and "remember" not in self.certificate
            require(is_plain, "this recursion cannot keep whole steps in memory")
        if "floor" in self.claim:
            self._check_floor()
        else:
            require(0 < self.rate < 1, "the rate is not between 0 and 1")
            is_disturbed = recursion.variance or "heterogeneity" in recursion.assumed
            require(not is_disturbed, "a disturbed run has no rate")
        matrices = recursion.assumed["matrices"]
        changes = any(matrices[name]["changes"] for name in recursion.used & {*recursion.intervals})
        for index, part in enumerate(recursion.parts):
            conserved = find_conserved(recursion, part)
            windows = [
                ExactWindow(recursion, self.certificate, Signals(part), conserved, t)
                for t in range(len(self.steps))
            ]
            for t, window in enumerate(windows):
                self._check_values(window, t)
                relations = self._relate_arguments(windows[t - 1])
                for band, intervals in enumerate(self._list_bands() if index else [{}]):
                    self._check_step(window, relations, t, index + band, intervals)
            reference = Reference(recursion, self.claim, part, conserved[0])
            if self.claim["exact"]:
                reference.check_optimum()
            else:
                require(not changes, "a limit that is not the optimum moves when W changes")
                reference.check_periodic()

    def _check_floor(self) -> None:
        """Require that the bound (R10) is at most the claimed floor."""
        recursion = self.recursion
        is_valid = recursion.ranks and self.claim["exact"] and "rate" not in self.claim
        require(is_valid, "a floor needs given matrices, an exact reference and no rate")
        noise = sum(
            max(self._read_weights(multipliers["bounds"][line.name]))
            for step, multipliers in zip(recursion.period, self.steps, strict=True)
            for line in step.lines
            if line.operator == "noise"
        )
        error = Fraction(self.certificate["error"])
        bias = Fraction(self.certificate["bias"])
        heterogeneity = Fraction(recursion.assumed.get("heterogeneity", 0))
        require(error > 0 and min(bias, heterogeneity) >= 0, "a factor of the floor is negative")
        total = recursion.variance * noise / len(self.steps) + bias * heterogeneity
        require(total <= error * Fraction(self.claim["floor"]), "the proved floor is higher")

    def _list_bands(self) -> list[dict[str, tuple[Fraction, Fraction]]]:
        """Return the low and high of (R5) in each band, by matrix."""
        if "bands" not in self.certificate:
            return [self.recursion.intervals]
        name = self.recursion.find_only_matrix() or ""
        is_valid = name and self.recursion.assumed["matrices"][name]["symmetric"]
        require(is_valid, "bands need one fixed symmetric matrix")
        low, high = self.recursion.intervals[name]
        # In any order, these intervals cover all eigenvalues from low to high.
        ends = [low, *map(Fraction, self.certificate["bands"]), high]
        return [{name: band} for band in pairwise(ends)]

    def _read_weights(self, data: Any, *, signed: bool = False) -> list[Fraction]:
        """Return a multiplier for each rank, from a list or from one number for all."""
        weights = list(map(Fraction, data if isinstance(data, list) else [data] * self.width))
        require(len(weights) == self.width, "a multiplier has another length")
        require(signed or min(weights) >= 0, "a multiplier is negative")
        return weights

    def _weigh(self, data: Any, vector: Vector, *, signed: bool = False) -> Vector:
        """Return a vector with each rank's row times its multiplier in (R1)."""
        weights = self._read_weights(data, signed=signed)
        return [combine([term]) for term in zip(weights, vector, strict=True)]

    def _check_values(self, window: ExactWindow, t: int) -> None:
        """Require that no psi has a positive coefficient in (R1)."""
        now = self.steps[t].get("weights", [])
        then = self.steps[(t + 1) % len(self.steps)].get("weights", [])
        terms = [(-(self.rate**2), *term) for term in zip(window.held, now, strict=True)]
        for (chance, _), kept in zip(self.recursion.period[t].cases, window.kept, strict=True):
            terms += [(chance, *term) for term in zip(kept, then, strict=True)]
        for a, b, multiplier in self.steps[t].get("pairs", []):
            terms.append((Fraction(-1), b, multiplier))
            if a is not None:
                terms.append((Fraction(1), a, multiplier))
                is_alike = self.claim["exact"] or len(window.sites[a] | window.sites[b]) == 1
                require(is_alike, f"{a} and {b} may have different references")
        totals: dict[tuple[str, int], Fraction] = defaultdict(Fraction)
        for factor, name, multiplier in terms:
            for rank, weight in enumerate(self._read_weights(multiplier)):
                totals[name, rank] += factor * weight
        require(max(totals.values(), default=0) <= 0, f"function values may grow in step {t}")

    def _check_step(
        self,
        window: ExactWindow,
        relations: list[Row],
        t: int,
        part: int,
        intervals: dict[str, tuple[Fraction, Fraction]],
    ) -> None:
        """Require P > 0 in (R2) and a negative form in (R1), for the s that a step produces."""
        now = read_matrix(self.steps[t]["P"][part], self.width)
        then = read_matrix(self.steps[(t + 1) % len(self.steps)]["P"][part], self.width)
        arguments = [{i: Fraction(1)} for i in range(len(window.before))]
        form = Form(len(arguments), relations)
        form.add(-1, arguments, multiply(now, arguments))
        require(form.is_negative(), f"P is not positive definite in step {t}")
        zeros = evaluate(relations, window.before) + self._list_exact_errors(window)
        form = Form(window.signals.count, zeros)
        form.add(-(self.rate**2), window.before, multiply(now, window.before))
        for k, (chance, _) in enumerate(self.recursion.period[t].cases):
            form.add(chance, window.after[k], multiply(then, window.after[k]))
            if "floor" in self.claim:
                output = window.outputs[k]
                form.add(chance * Fraction(self.certificate["error"]), output, output)
        if window.zeta:
            form.add(-Fraction(self.certificate["bias"]), window.zeta, window.zeta)
        self._add_functions(form, window, self.steps[t])
        self._add_operators(form, window, self.steps[t])
        for channel in self.steps[t].get("averages", []) if part else []:
            self._add_averages(form, window, channel, part - 1, intervals)
        require(form.is_negative(), f"V may not decrease as claimed in step {t}")

    def _relate_arguments(self, window: ExactWindow) -> list[Row]:
        """Return the combinations of the s of (R2) that are 0 after a step."""
        solved = eliminate(self._list_exact_errors(window))
        cases = [[substitute(row, solved) for row in after] for after in window.after]
        return find_relations(cases, len(cases[0]))

    def _list_exact_errors(self, window: ExactWindow) -> list[Row]:
        """Return the errors whose bound in (R7) is 0."""
        bounds = {name: bound for name, (_, bound) in self.recursion.sectors.items()}
        bounds["noise"] = self.recursion.variance
        calls = [call for call in window.calls.values() if bounds.get(call.line.operator) == 0]
        return stack(map(self.recursion.compute_error, calls))

    def _add_functions(self, form: Form, window: ExactWindow, multipliers: Data) -> None:
        """Add the inner products of (R4) to the form; a is ``None`` for the reference."""
        for a, b, multiplier in multipliers.get("pairs", []):
            _, y, u = window.get_gradient(b)
            slope = self._weigh(multiplier, add(1, u, -self.recursion.mu, y))
            form.add(1, slope, add(self.recursion.L, y, -1, u))
            if a is not None:
                _, y, u = window.get_gradient(a)
                form.add(-1, slope, add(self.recursion.L, y, -1, u))

    def _add_operators(self, form: Form, window: ExactWindow, multipliers: Data) -> None:
        """Add the multiples of (R7), (R8) and (R9) to the form."""
        known = list(window.before)
        for name, call in window.calls.items():
            operator = call.line.operator
            if operator not in self.recursion.sectors:
                continue
            kind = self.recursion.compressors.get(operator, {}).get("kind")
            error = self.recursion.compute_error(call)
            known += error
            if tau := multipliers.get("bounds", {}).get(name):
                bound = self.recursion.sectors[operator][1]
                form.add(bound, self._weigh(tau, call.given), call.given)
                form.add(-1, self._weigh(tau, error), error)
            if free := multipliers.get("orthogonal", {}).get(name):
                require(kind == "projection", f"{operator} is no projection")
                form.add(1, self._weigh(free, call.result, signed=True), error)
            if free := multipliers.get("uncorrelated", {}).get(name):
                require(kind == "unbiased" or operator == "noise", f"{operator} is not unbiased")
                N = read_matrix(free, self.width)
                squares = [row[rank - self.width] for rank, row in enumerate(N)]
                require(not any(squares), f"the error of {name} is correlated with itself")
                form.add(1, error, multiply(N, known))

    def _add_averages(
        self,
        form: Form,
        window: ExactWindow,
        channel: Data,
        band: int,
        intervals: dict[str, tuple[Fraction, Fraction]],
    ) -> None:
        """Add (R5) and any (R6) to the form, for calls that use the same matrix."""
        calls = [window.calls[name] for name in check_fields(channel, ["calls", "R", "S"])["calls"]]
        operator = calls[0].line.operator
        assumed = self.recursion.assumed["matrices"][operator]
        ages = {name.partition("@")[2] for name in channel["calls"] if assumed["changes"]}
        is_alike = all(call.line.operator == operator for call in calls) and len(ages) <= 1
        require(is_alike, f"{', '.join(channel['calls'])} may use different matrices")
        low, high = intervals[operator]
        z = stack(call.given for call in calls)
        v = stack(call.result for call in calls)
        R = read_matrix(channel["R"][band], 1)
        transposed: Matrix = [list(column) for column in zip(*R, strict=True)]
        require(transposed == R and is_positive(R), "R is not symmetric and positive definite")
        form.add(1, add(1, v, -low, z), multiply(R, add(high, z, -1, v)))
        if "S" in channel:
            require(assumed["symmetric"], f"{operator} is not symmetric")
            S = read_matrix(channel["S"][band], 1)
            form.add(1, z, multiply(S, v))
            form.add(-1, v, multiply(S, z))
