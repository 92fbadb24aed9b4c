"""The simulated time of a script: what advances it, and where the script reads it."""
