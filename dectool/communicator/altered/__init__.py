"""Messages that a function alters on their way: the ``channel`` of :func:`dectool.solve`."""
