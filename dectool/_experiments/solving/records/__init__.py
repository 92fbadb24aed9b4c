"""The recorder, which turns the reports of the ranks into a history."""
