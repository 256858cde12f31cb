"""Secrets that a node retains for rollback and for masking output."""

import base64
import json
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from souverix.node.storage import node_secrets
from souverix.node.storage.node_secrets import NodeSecrets
from souverix.trust.errors import SecretNotDelivered
from souverix.trust.secret_values import compute_secret_id, encrypt_secret


def send(secrets: NodeSecrets, value: str, *in_use: str) -> str:
    """Gives the node a domain's secret, and returns the configuration that has it."""
    names, key_name = ("password",), f"zone/{'0' * 16}/{'1' * 16}"
    text = encrypt_secret(value, X25519PrivateKey.generate().public_key(), names, key_name)
    own = encrypt_secret(value, secrets.load_or_create_key().public_key(), names)
    secrets.store({compute_secret_id(text): (names, own)}, lambda: in_use)
    return json.dumps({"password": text})


def test_old_secrets_are_dropped_unless_they_are_in_use(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(node_secrets, "MAX_UNUSED_BYTES", 300)
    secrets = NodeSecrets(tmp_path)
    working = send(secrets, "works")
    failed = [send(secrets, f"fails {number}", working) for number in range(3)]
    assert secrets.decrypt_config(working) == '{"password":"works"}'
    assert secrets.mask("fails 1, fails 2") == "[secret], [secret]"
    with pytest.raises(SecretNotDelivered, match="from domain zone has not been delivered to this node"):
        secrets.decrypt_config(failed[0])


def test_domain_secret_only_needs_redelivery_after_a_key_change(tmp_path: Path) -> None:
    secrets = NodeSecrets(tmp_path)
    config = send(secrets, "works")
    (tmp_path / node_secrets.KEY_FILE).unlink()
    secrets.load_or_create_key()
    with pytest.raises(SecretNotDelivered):
        secrets.decrypt_config(config)


def test_secret_is_masked_in_common_output_encodings(tmp_path: Path) -> None:
    secrets = NodeSecrets(tmp_path)
    for value in ('a"b c', "secret", "{\nfirst line\n}"):
        send(secrets, value)
    for printed in ('a"b c', r"a\"b c", "a%22b%20c", "YSJiIGM=", "first line"):
        assert secrets.mask(f"{{{printed}}}") == "{[secret]}"


@pytest.mark.parametrize("user", ["a", "ab", "abc"])
def test_secret_is_masked_within_a_longer_base64_text(tmp_path: Path, user: str) -> None:
    secrets = NodeSecrets(tmp_path)
    send(secrets, "correct horse")
    before, after = secrets.mask(base64.b64encode(f"{user}:correct horse@".encode()).decode()).split("[secret]")
    assert len(before) <= 6
    assert len(after) <= 4


@pytest.mark.parametrize("copy", ["correct horse", {"url": "db://a:correct%20horse@host"}, ["-p", "correct horse"]])
def test_secret_copied_to_another_field_is_reported_encrypted(tmp_path: Path, copy: object) -> None:
    secrets = NodeSecrets(tmp_path)
    declared = send(secrets, "correct horse")
    actual = {"password": "correct horse", "copy": copy, "user": "alice"}

    reported = secrets.encrypt_config(json.dumps(actual), [declared])

    assert "horse" not in reported
    assert "alice" in reported
    assert json.loads(secrets.decrypt_config(reported)) == actual
    assert secrets.encrypt_config(json.dumps(actual), [declared, reported]) == reported


def test_declared_plaintext_that_equals_a_secret_causes_no_drift(tmp_path: Path) -> None:
    secrets = NodeSecrets(tmp_path)
    declared = json.loads(send(secrets, "admin")) | {"user": "admin"}
    reported = secrets.encrypt_config('{"password":"admin","user":"admin"}', [json.dumps(declared)])
    assert json.loads(reported) == declared
