"""`souverixctl`, the operators' command line."""
