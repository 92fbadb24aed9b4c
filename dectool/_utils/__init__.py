"""Helpers that know none of dectool's subjects: validation, messages, processes and imports."""
