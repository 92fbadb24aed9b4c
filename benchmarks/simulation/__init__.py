"""Time and memory of the simulator, of ``solve`` and of studies."""
