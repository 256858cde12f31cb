"""Commands for nodes and their software."""
