"""Tests the [history] and [backup] sections."""

from pathlib import Path

import pytest

from controller.config.history import HistoryRetention
from controller.config.sections import ConfigError
from souverix.formats.backup.keys import format_recipient
from tests.unit.controller.written_config import ROOT, load_config_text


def test_domain_hold_combines_with_global_retention_settings(tmp_path: Path) -> None:
    text = """
[history]
reports_days = 7
max_gib = 50
copies = "s3://bucket/region-a"
[[history.domains]]
domain = "edge-zone-a1"
hold = true
"""
    history = load_config_text(tmp_path, ROOT + text).history
    held = history.resolve_retention(["edge-zone-a1"])
    assert (history.max_gib, held.hold, held.reports_days) == (50, True, 7)


def test_store_budget_is_limited_to_half_the_history_size(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"must not exceed half of history\.max_gib"):
        load_config_text(tmp_path, ROOT + "[log]\nbudget_mib = 1024\n[history]\nmax_gib = 1\n")


def test_all_zero_backup_key_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"backup\.encrypt_to is invalid: .*public key"):
        load_config_text(tmp_path, ROOT + f'[backup]\nencrypt_to = "{format_recipient(bytes(32))}"\n')


def test_nearest_setting_wins_but_cannot_lift_a_hold(tmp_path: Path) -> None:
    text = """
[[history.domains]]
domain = "zone"
reports_days = 2
hold = false
[[history.domains]]
domain = "region"
reports_days = 90
state_days = 3650
hold = true
"""
    history = load_config_text(tmp_path, ROOT + text).history
    assert history.resolve_retention(["global", "region", "zone", "rack"]) == HistoryRetention(2, 3650, hold=True)
    assert not history.resolve_retention(["global", "other"]).hold


@pytest.mark.parametrize("place", ["s4://x", "memory:///"])
def test_copy_destination_requires_a_supported_scheme(tmp_path: Path, place: str) -> None:
    with pytest.raises(ConfigError, match=r"history\.copies has the unsupported scheme"):
        load_config_text(tmp_path, ROOT + f'[history]\ncopies = "{place}"\n')


def test_copy_destination_cannot_be_the_archive(tmp_path: Path) -> None:
    archive = load_config_text(tmp_path, ROOT).archive_directory
    with pytest.raises(ConfigError, match="must differ from the archive directory"):
        load_config_text(tmp_path, ROOT + f'[history]\ncopies = "file://{archive}/"\n')
