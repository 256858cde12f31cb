"""The sections [history] and [backup]."""

from __future__ import annotations

from pathlib import Path

import pytest

from controller.config.history import HistoryRetention
from controller.config.sections import ConfigError
from souverix.formats.backup.keys import format_recipient
from tests.unit.controller.written_config import ROOT, loaded


def test_a_hold_can_stand_beside_the_settings_of_the_whole_log(tmp_path: Path) -> None:
    text = """
[history]
reports_days = 7
max_gib = 50
copies = "s3://bucket/region-a"
[[history.domains]]
domain = "edge-zone-a1"
hold = true
"""
    history = loaded(tmp_path, ROOT + text).history
    held = history.retention_for(["edge-zone-a1"])
    assert (history.max_gib, held.hold, held.reports_days) == (50, True, 7)


def test_the_store_alone_must_not_fill_the_log(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"must not exceed half of history\.max_gib"):
        loaded(tmp_path, ROOT + "[log]\nbudget_mib = 1024\n[history]\nmax_gib = 1\n")


def test_all_zeros_are_no_key_for_backups(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"backup\.encrypt_to is invalid: .*public key"):
        loaded(tmp_path, ROOT + f'[backup]\nencrypt_to = "{format_recipient(bytes(32))}"\n')


def test_the_nearest_setting_wins_but_lifts_no_hold(tmp_path: Path) -> None:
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
    history = loaded(tmp_path, ROOT + text).history
    assert history.retention_for(["global", "region", "zone", "rack"]) == HistoryRetention(
        2, 3650, hold=True
    )
    assert not history.retention_for(["global", "other"]).hold


@pytest.mark.parametrize("place", ["s4://x", "memory:///"])
def test_copies_need_a_known_kind_of_store_that_keeps_them(tmp_path: Path, place: str) -> None:
    with pytest.raises(ConfigError, match=r"history\.copies has the unsupported scheme"):
        loaded(tmp_path, ROOT + f'[history]\ncopies = "{place}"\n')


def test_the_archive_is_no_place_for_its_copies(tmp_path: Path) -> None:
    archive = loaded(tmp_path, ROOT).archive_directory
    with pytest.raises(ConfigError, match="must not be the archive directory itself"):
        loaded(tmp_path, ROOT + f'[history]\ncopies = "file://{archive}/"\n')
