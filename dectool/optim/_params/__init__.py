"""What a ``Replica`` is made of: parameters in flat buffers, and helpers that work on them."""
