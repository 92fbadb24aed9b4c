"""The rows of ``benchmarks.survey``, by subject."""
