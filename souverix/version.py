"""The installed version of Souverix."""

from importlib import metadata

#: Read at import, because a command that drops root privileges may no longer be able to read the installation.
VERSION = metadata.version("souverix-control-plane")

#: The highest `feature_level` in the schema that this build understands. 0.1.0 has level 1, and each release adds one.
FEATURE_LEVEL = 2

#: The number of releases by which controllers that exchange events may differ.
MAX_SKEW_LEVELS = 3

#: The metadata key of a VERSION_SKEW error that names a node whose controller would erase its configuration keys.
UNPROTECTED_NODE_KEY = "unprotected_node"
