"""Configuration files for tests."""

from pathlib import Path

from controller.config.file import load_config
from controller.config.sections import ControllerConfig

KEY = "ab" * 32

ROOT = f"""
[controller]
id = "global-control"
domain = "global"
data_dir = "/var/lib/souverix"

[trust]
signing_key = "/etc/souverix/key.pem"
root_public_key = "{KEY}"
genesis = "genesis.pb"
"""

ZONE = f"""
[controller]
id = "edge-a1-control"
domain = "edge-a1"
data_dir = "data"
replica = "r2"

[listen]
address = "127.0.0.1:7500"

[log]
kind = "sqlite"
lease_ttl_s = 3

[trust]
signing_key = "key.pem"
root_public_key = "{KEY}"

[parent]
controller = "region-a-control"
addresses = ["127.0.0.1:7400", "localhost:7401"]

[sync]
mode = "periodic"
frequency_s = 60

[[downstream.domains]]
domain = "cell-1"
mode = "batch"
frequency_s = 30
batch_size = 7

[agents]
enrollment = "open"
"""


def load_config_text(directory: Path, text: str) -> ControllerConfig:
    """Parses a string as a controller's configuration file."""
    path = directory / "controller.toml"
    path.write_text(text)
    return load_config(path)
