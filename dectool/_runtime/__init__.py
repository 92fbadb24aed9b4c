"""Starting ranks: :func:`dectool.run`, :func:`dectool.init` and :class:`dectool.Cluster`."""
