"""The fleet graph: vertices, edges, paths, and the impact of failures."""
