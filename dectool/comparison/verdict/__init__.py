"""The ranking of training strategies against a baseline, and its verdict."""
