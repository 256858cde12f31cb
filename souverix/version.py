"""The installed version of Souverix."""

from importlib import metadata

#: Read at import, because a command that drops root privileges may no longer be able to read the installation.
VERSION = metadata.version("souverix-control-plane")
