"""Tests global and per-domain thresholds in the [connectivity] section."""

from pathlib import Path

import pytest

from controller.config.sections import ConfigError
from tests.unit.controller.written_config import ROOT, load_config_text


def test_thresholds_can_be_set_globally_and_per_domain(tmp_path: Path) -> None:
    text = """
[connectivity]
autonomous_after_s = 3
[[connectivity.domains]]
domain = "moon"
delayed_rtt_s = 4.5
"""
    section = load_config_text(tmp_path, ROOT + text).connectivity
    assert section.autonomous_after_s == 3.0
    assert section.delayed_rtt_s == 1.0
    moon = section.domains[0]
    assert (moon.autonomous_after_s, moon.delayed_rtt_s) == (3.0, 4.5)


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("[connectivity]\nlive_rtt_share = 1.5", "live_rtt_share"),
        ("[connectivity]\nreplay_backlog = 0", "replay_backlog"),
        ("[connectivity]\nautonomous_after_s = -1", "autonomous_after_s"),
        ("[connectivity]\ndisconnected_after_s = 1", "disconnected_after_s"),
        ('[[connectivity.domains]]\ndomain = "Not An Id"', "an ID"),
        ('[[connectivity.domains]]\ndomain = "a"\n[[connectivity.domains]]\ndomain = "a"', "already"),
    ],
)
def test_invalid_thresholds_are_rejected(tmp_path: Path, text: str, cause: str) -> None:
    with pytest.raises(ConfigError, match=cause):
        load_config_text(tmp_path, f"{ROOT}\n{text}\n")
