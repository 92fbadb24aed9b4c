"""The functions that lie above training, but import it only when they are called.

These are :func:`dectool.compare`, :func:`dectool.plan` and :func:`dectool.calibrate`.

``_compare`` chooses between a study of algorithms (``_studies/_algorithms``) and one of training
(``_compare_training``).
"""
