"""Tests receiver settings. Plaintext is allowed only to the local host."""

from pathlib import Path

import pytest

from controller.config.sections import ConfigError
from tests.unit.controller.written_config import ROOT, load_config_text

HOOK = '[[webhooks]]\nname = "oncall"\nurl = "https://alerts.example.org/hook"\nsecret_file = "s"\n'


def test_receivers_are_read(tmp_path: Path) -> None:
    config = load_config_text(tmp_path, f'{ROOT}{HOOK}[audit_receiver]\naddress = "siem.example.org:6514"\n')
    assert [webhook.name for webhook in config.webhooks] == ["oncall"]
    assert config.audit_receiver is not None
    assert config.audit_receiver.tls


@pytest.mark.parametrize(
    ("more", "expected_text"),
    [
        (HOOK + HOOK, "webhooks[1].name 'oncall' is already used by"),
        (HOOK.replace("https", "http"), "but must be a URL"),
        (HOOK + 'min_severity = "urgent"', "but must be one of low, medium"),
        ('[audit_receiver]\naddress = "siem.example.org:514"\ntls = false', "tls must be true unless"),
    ],
)
def test_plaintext_remote_and_duplicate_receivers_are_rejected(tmp_path: Path, more: str, expected_text: str) -> None:
    with pytest.raises(ConfigError) as exc_info:
        load_config_text(tmp_path, ROOT + more)
    assert expected_text in str(exc_info.value)
