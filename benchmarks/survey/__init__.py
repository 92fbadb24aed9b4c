"""The features of dectool against what a user would write instead."""
