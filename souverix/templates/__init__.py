"""Configuration file templates. Nodes, controllers and `souverixctl` render them with the same code."""
