"""One-sided windows: the class that programs use, and the store that a backend provides."""
