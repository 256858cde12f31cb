"""The attention queue: what needs an operator, most urgent first."""
