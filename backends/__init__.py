"""The backend registry, and the MPI and elastic backends; :mod:`dectool.sim` has the others."""

if __name__ == "backends":
    raise ImportError(
        "import dectool.backends, not backends: otherwise every class is defined twice"
    )

from dectool.backends._registry import names, register, unregister

__all__ = ["names", "register", "unregister"]
