"""Configuration validation for a shared console."""

from pathlib import Path
from unittest import mock

import pytest
from click.testing import CliRunner

from souverix.console.main import EXIT_CONFIG, main
from souverix.console.settings import load_settings
from tests.unit.console.settings_files import write_settings

TLS = '[tls]\ncertificate = "console.pem"\nkey = "console.key"\n'


def test_remote_access_requires_tls(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match=r"requires TLS; add \[tls\]"):
        load_settings(write_settings(tmp_path, "0.0.0.0:443"))
    assert load_settings(write_settings(tmp_path, "0.0.0.0:443", more=TLS)).tls is not None
    assert load_settings(write_settings(tmp_path)).tls is None


@pytest.mark.parametrize(
    "url", ["http://console.example.net", "console.example.net", "https://a.net/console", "https://", "https://["]
)
def test_public_url_must_use_https_and_have_no_path(tmp_path: Path, url: str) -> None:
    with pytest.raises(ValueError, match="public_url"):
        load_settings(write_settings(tmp_path, public_url=url))


def test_a_provider_on_another_host_needs_https(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match=r"sign_in\.issuer"):
        load_settings(write_settings(tmp_path, issuer="http://login.example.net"))
    assert load_settings(write_settings(tmp_path, issuer="http://127.0.0.1:8080/realms/fleet"))


def test_check_reports_the_missing_file(tmp_path: Path) -> None:
    file = write_settings(tmp_path)
    checked = CliRunner().invoke(main, ["check", "--config", str(file)])
    assert checked.exit_code == EXIT_CONFIG
    assert "roots.pem" in checked.output


def test_console_does_not_start_if_it_cannot_save_its_pins(tmp_path: Path) -> None:
    file = write_settings(tmp_path)
    file.write_text(f'state_dir = "{file}/state"\n{file.read_text()}')
    with mock.patch("souverix.client.Context.credentials"):
        result = CliRunner().invoke(main, ["run", "--config", str(file)])
    assert result.exit_code == EXIT_CONFIG
    assert "cannot write to state_dir" in result.output
