"""Nodes: reads, writes, counts, history and explanations of their twins."""
