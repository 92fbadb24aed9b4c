"""Studies of training strategies, for :func:`dectool.compare`; ``_study`` defines one.

``_search`` chooses the runs, and ``_session`` collects them as they finish. Their execution and
storage are those of ``_studies``, but runs of training write files of their own, so their study
locks the whole directory. ``_retiming`` times a finished run on another network from its log, with
``_training/retiming``.
"""
