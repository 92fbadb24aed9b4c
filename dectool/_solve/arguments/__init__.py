"""The checks of the arguments of :func:`dectool.solve`, one module for each topic."""
