"""Reads the configuration that an agent has delivered to its node."""

import json
from pathlib import Path
from typing import Any

from tests.fleet.runtime import Host
from tests.support.builders.components import APP


def config_file(node: Host, component: str = APP) -> Path:
    return node.data_dir / f"config/{component}.json"


def delivered_config(node: Host, component: str = APP) -> Any:
    return json.loads(config_file(node, component).read_text())
