"""An invalid configuration stops the exporter with an error that names the setting or file."""

from pathlib import Path

import pytest
from click.testing import CliRunner

from souverix.export.main import EXIT_CONFIG, EXIT_TEMPFAIL, main

CONFIG = """
domain = "region-a"
controller = { addresses = ["127.0.0.1:7400"], tls = "/missing/tls" }
[kafka]
brokers = ["kafka.example:9093"]
"""
SASL = 'sasl = { mechanism = "PLAIN", username = "u", password_file = "/missing/password" }'


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ("", "/missing/tls"),
        ('topic_prefix = "a/b"', "kafka.topic_prefix"),
        ('certificate = "client.pem"', "must be set together"),
        ('tls = false\nca = "ca.pem"', "require kafka.tls = true"),
        (f"tls = false\n{SASL}", "password in plaintext"),
        (SASL, "/missing/password"),
    ],
)
def test_invalid_setting_is_named(tmp_path: Path, settings: str, expected: str) -> None:
    file = tmp_path / "export.toml"
    file.write_text(CONFIG + settings)

    result = CliRunner().invoke(main, ["run", "--config", str(file)])

    # A missing file may be on a volume that is not mounted yet.
    assert result.exit_code == (EXIT_TEMPFAIL if expected.startswith("/") else EXIT_CONFIG)
    assert expected in result.stderr
