"""The private parts of training, with a folder for each subject.

Below the wrappers in ``optim`` lie PyTorch's private API (``_torch_compat``), autograd's events
(``_training_events``), the ``cost`` of operators, the ``replay`` of a restarted script, the
simulated ``processes`` that run scripts, and the ``retiming`` of a finished run. The ``studies`` of
strategies lie above the wrappers.
"""
