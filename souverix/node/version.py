"""The agent's version and installation path."""

import sys
from pathlib import Path

from souverix.node.host.packages import find_python_packages

_INSTALLED = (package for directory in sys.path for package in find_python_packages(Path(directory)))

AGENT_VERSION = next(
    (package.version for package in _INSTALLED if package.name == "souverix-control-plane"), "0+unknown"
)
"""The version of the first installation on `sys.path`, which is the one that runs."""

PROGRAM = f"{AGENT_VERSION} in {Path(__file__).resolve().parents[2]}"
"""Identifies this installation. An update changes the version, the directory, or both."""
