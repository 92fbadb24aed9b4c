"""Implementation of :func:`dectool.optim.save` and :func:`dectool.optim.load`."""
