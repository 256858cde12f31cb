"""Console forms. Every form runs a `souverixctl` command with the permissions of the user who submits it."""
