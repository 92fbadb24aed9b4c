"""How results and errors appear in terminals and notebooks."""
