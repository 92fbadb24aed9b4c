"""A script as the subject of :func:`dectool.compare`: its runs, length and metrics."""
