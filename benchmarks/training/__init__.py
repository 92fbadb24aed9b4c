"""Step time, final loss and memory of the training strategies."""
