"""Memory shared by the ranks of a node, and the C extensions that work in it."""
