"""Declaration, parsing and validation of settings and command-line options, shared by all binaries."""
