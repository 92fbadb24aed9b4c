"""The simulated GPU against files of measured training steps."""
