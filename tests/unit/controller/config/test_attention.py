"""Tests defaults, overrides and validation of the [attention] section."""

from pathlib import Path

import pytest

from controller.config.file import load_config
from controller.config.sections import AttentionSection, ConfigError
from controller.features.attention.checks.connectivity import NODE_AUTONOMOUS
from controller.features.attention.checks.drift import NODE_DRIFT
from controller.features.attention.scores import kind_weight
from controller.fleet.attention.rules import AttentionWeights, Severity

CONFIG = f"""
[controller]
id = "global-control"
domain = "global"
data_dir = "data"

[trust]
signing_key = "key.pem"
root_public_key = "{"ab" * 32}"
genesis = "genesis.pb"

[attention]
"""


def load(tmp_path: Path, text: str) -> AttentionSection:
    path = tmp_path / "config.toml"
    path.write_text(CONFIG + text)
    return load_config(path).attention


def test_unset_values_use_the_rule_defaults(tmp_path: Path) -> None:
    section = load(tmp_path, "")
    assert section.weights() == AttentionWeights()


def test_configured_values_override_defaults(tmp_path: Path) -> None:
    section = load(
        tmp_path,
        """
        group_threshold = 5
        waiver_notice_s = 60
        age_cap = 10
        [attention.severities]
        critical = 20
        [[attention.kinds]]
        kind = "node-autonomous"
        weight = 0
        [[attention.domains]]
        domain = "edge-a1"
        weight = 2
        """,
    )
    assert section.group_threshold == 5
    assert section.limits().waiver_notice_s == 60.0
    weights = section.weights()
    assert kind_weight(weights, NODE_AUTONOMOUS) == 0
    assert kind_weight(weights, NODE_DRIFT) == 10.0
    assert (weights.severities[Severity.CRITICAL], weights.age_cap) == (20.0, 10.0)
    assert weights.domains == {"edge-a1": 2.0}


@pytest.mark.parametrize(
    ("text", "named"),
    [
        ("weight = 3", "unknown setting attention.weight;"),
        ("group_threshold = 0", "attention.group_threshold is 0"),
        ("flaps = 3", "unknown setting attention.flaps;"),
        ("waiver_notice_s = -1", "attention.waiver_notice_s is -1"),
        ("age_cap = inf", "attention.age_cap is inf"),
        ("age_doubles_after_s = 0", "attention.age_doubles_after_s"),
        ("[attention.severities]\nlow = -1", "attention.severities.low is -1"),
        ('[[attention.kinds]]\nkind = "weather"\nweight = 1', "attention.kinds[0].kind is 'weather'"),
        ('[[attention.kinds]]\nkind = "node-drift"\nweight = -1', "attention.kinds[0].weight"),
        ('[[attention.domains]]\ndomain = "NO"\nweight = 1', "attention.domains[0].domain is 'NO'"),
        ('[[attention.domains]]\ndomain = "a"\nweight = nan', "attention.domains[0].weight is nan"),
    ],
)
def test_invalid_setting_is_rejected_with_its_name(tmp_path: Path, text: str, named: str) -> None:
    with pytest.raises(ConfigError, match=named.replace("[", r"\[").replace("]", r"\]")):
        load(tmp_path, text)
