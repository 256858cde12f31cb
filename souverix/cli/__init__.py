"""The `souverixctl` command-line tool."""
