"""Errors of the simulator, of calibration and of verdicts, against real runs."""
