"""Base class of the problems that are built on another problem."""

from __future__ import annotations

from abc import abstractmethod

from dectool.problems._arrays import FloatArray, Rows
from dectool.problems._overrides import grads_of, hessians_of
from dectool.problems._problem import Curvature, Problem


class Derived(Problem):
    """A problem with the properties and derivatives of another, unless a subclass changes them."""

    @property
    @abstractmethod
    def _inner(self) -> Problem:
        """The other problem; its attribute, whose name is in stored keys, differs by class."""

    @property
    def has_optimum(self) -> bool:
        """Whether the optimum of the underlying problem is known."""
        return self._inner.has_optimum

    @property
    def _has_curvature(self) -> bool:
        return self._inner._has_curvature and not self._inner._redefined

    @property
    def _takes_batches(self) -> bool:
        return super()._takes_batches and self._inner._takes_batches

    @property
    def _is_editable(self) -> bool:
        return self._inner._is_editable

    @property
    def _has_own_code(self) -> bool:
        return self._inner._has_own_code

    @property
    def _source(self) -> Problem:
        return self._inner._source

    def _explain_cpu_only(self) -> str:
        return super()._explain_cpu_only() or self._inner._explain_cpu_only()

    def _grads(self, X: FloatArray, rows: Rows) -> FloatArray:
        return grads_of(self._inner, X, rows)

    def _hessians(self, X: FloatArray, rows: Rows) -> FloatArray:
        return hessians_of(self._inner, X, rows)

    def _curvature(self) -> Curvature:
        p = self._inner
        return Curvature(L=p.L, L_max=p.L_max, mu=p.mu, mu_min=p.mu_min)
