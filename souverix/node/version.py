"""The version of the agent, and where it is installed."""

from __future__ import annotations

import sys
from pathlib import Path

from souverix.node.host.packages import find_python_packages

_INSTALLED = (
    package for directory in sys.path for package in find_python_packages(Path(directory))
)

AGENT_VERSION = next(
    (each.version for each in _INSTALLED if each.name == "souverix-control-plane"), "0+unknown"
)
"""Of several installations on the path, the first one runs."""

PROGRAM = f"{AGENT_VERSION} in {Path(__file__).resolve().parents[2]}"
"""Identifies the installed program. An update changes the version, the directory, or both."""
