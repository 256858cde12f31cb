"""Reads the configuration that an agent has delivered to its node."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from tests.fleet.runtime import Host


def config_file(node: Host) -> Path:
    return node.data_dir / "config/default.json"


def config_of(node: Host) -> Any:
    return json.loads(config_file(node).read_text())
