"""Tests that backups include every file that the configuration references."""

import re
from pathlib import Path

from controller.config import sections
from controller.config.file import load_config
from controller.config.referenced_files import list_referenced_files

KEY = "ab" * 32
CONFIG = f"""
controller = {{ id = "global-control", domain = "global", data_dir = "data" }}
ca = {{ directory = "authority", passphrase_file = "passphrase" }}
tls = {{ certificate = "cert.pem", key = "key.pem", roots = "roots.pem" }}
[listen]
user_address = "127.0.0.1:7401"
[trust]
signing_key = "signing.pem"
root_public_key = "{KEY}"
genesis = "genesis.pb"
certificate_authority = "ca.pem"
bundle_key = "bundle.pem"
root_chain = "chain"
[log.access]
ca = "etcd-ca"
cert = "etcd-cert"
key = "etcd-key"
password_file = "etcd-password"
[access.oidc]
name = "corp"
issuer = "https://login.corp"
audience = "souverix"
jwks = "jwks.json"
[audit_receiver]
address = "siem.corp:6514"
ca = "siem-ca"
identity = "siem.pem"
[[webhooks]]
name = "alerts"
url = "https://hooks.corp/x"
secret_file = "hook-secret"
"""


def test_every_file_setting_is_covered(tmp_path: Path) -> None:
    path = tmp_path / "config.toml"
    path.write_text(CONFIG)
    named = {file.setting: file for file in list_referenced_files(load_config(path))}
    declared = re.findall(
        r"#: (?:PEM file|PEM CA bundle|JWKS file|File )[^\n]*\n(?:    #:[^\n]*\n)*    (\w+):",
        "".join(path.read_text() for path in Path(sections.__file__).parent.glob("*.py")),
    )
    assert len(declared) >= 15
    assert set(declared) <= {setting.rpartition(".")[2] for setting in named}
    assert {setting for setting, file in named.items() if file.is_secret} == {
        "trust.signing_key", "trust.bundle_key", "log.access.key",
        "log.access.password_file", "tls.key", "ca.key", "ca.passphrase_file",
        "audit_receiver.identity", "webhooks.alerts.secret_file", "keys.shared", "keys.identity",
    }  # fmt: skip


def test_certificate_stored_with_its_key_is_secret(tmp_path: Path) -> None:
    path = tmp_path / "config.toml"
    path.write_text(re.sub("tls = .*", 'tls = { directory = "tls" }', CONFIG))
    named = {file.setting: file for file in list_referenced_files(load_config(path))}
    assert named["tls.certificate"].is_secret
    assert named["tls.certificate"].path == Path("tls/identity.pem")
    assert "tls.key" not in named
