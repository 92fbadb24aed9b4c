"""What the training wrappers, unchanged scripts and the planner share.

These are PyTorch's private API (``_torch_compat``), autograd's events (``_training_events``), the
``cost`` of operators, and the ``replay`` of a restarted script.
"""
