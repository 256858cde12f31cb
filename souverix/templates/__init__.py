"""Templates of configuration files. Nodes, controllers and `souverixctl` fill them by the same code."""
