"""Datasets: bundled ones, file readers, labels and splits."""
