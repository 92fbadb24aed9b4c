"""Cost, coverage and tightness of predicted and proved rates."""
