"""Tests global and per-domain control of automatic transitions in the [lifecycle] section."""

from pathlib import Path

import pytest

from controller.config.sections import ConfigError
from tests.unit.controller.written_config import ZONE, load_config_text


def test_automatic_transitions_can_be_configured_globally_and_per_domain(tmp_path: Path) -> None:
    text = (
        ZONE
        + """
[lifecycle]
enrollment = "by-operator"
degrade_after_s = 5
[[lifecycle.domains]]
domain = "cell-1"
enrollment = "automatic"
"""
    )
    section = load_config_text(tmp_path, text).lifecycle
    assert (section.enrollment, section.activation) == ("by-operator", "automatic")
    own = section.domains[0]
    assert (own.enrollment, own.degrade_after_s) == ("automatic", 5.0)


@pytest.mark.parametrize(
    ("lines", "expected_text"),
    [
        ('enrollment = "maybe"', "lifecycle.enrollment is 'maybe', but must be one of automatic, by-operator"),
        ("recover_after_s = -1", "lifecycle.recover_after_s is -1.0, but must be"),
        ("settle_s = 1", "unknown setting lifecycle.settle_s;"),
        ('[[lifecycle.domains]]\ndomain = "A"', "lifecycle.domains[0].domain is 'A', but must be an ID"),
        (
            '[[lifecycle.domains]]\ndomain = "a"\n[[lifecycle.domains]]\ndomain = "a"',
            "lifecycle.domains[1].domain 'a' is already used by lifecycle.domains[0].domain",
        ),
    ],
)
def test_invalid_lifecycle_section_is_rejected(tmp_path: Path, lines: str, expected_text: str) -> None:
    with pytest.raises(ConfigError) as exc_info:
        load_config_text(tmp_path, ZONE + "\n[lifecycle]\n" + lines)
    assert expected_text in str(exc_info.value)
