import json
from pathlib import Path

import pytest

from souverix.node.errors import CommandRejected, StateUnavailable
from souverix.node.storage.configuration import MAX_DOCUMENTS, ConfigurationStore
from souverix.node.storage.identity import AgentIdentity
from souverix.node.storage.node_secrets import NodeSecrets
from souverix.trust.documents import Json, sha256_digest
from souverix.trust.secret_values import encrypt_secret
from tests.unit.node.agent_fixtures import NODE, NOW_US, open_database


@pytest.fixture
def store(tmp_path: Path) -> ConfigurationStore:
    kept = open_database(tmp_path)
    AgentIdentity(kept, NODE)
    return ConfigurationStore(tmp_path / "config", kept, NODE)


def test_each_component_keeps_its_document_until_it_is_removed(store: ConfigurationStore, tmp_path: Path) -> None:
    sip, db = store.apply("sip", {"a": 1.0}, NOW_US), store.apply("db", {"b": "ü"}, NOW_US + 1)
    assert {name: store.read(name) for name in store.names} == {"sip": sip, "db": db}
    assert db.digest == sha256_digest('{"b":"ü"}'.encode())

    store.remove("sip")

    assert store.names == ["db"]
    assert {path.name for path in (tmp_path / "config").iterdir()} == {"db.json", ".db.json"}


def test_the_number_of_documents_is_limited(store: ConfigurationStore) -> None:
    for number in range(MAX_DOCUMENTS):
        store.apply(f"c{number}", {}, NOW_US)

    store.apply("c0", {"a": 1.0}, NOW_US)
    with pytest.raises(CommandRejected, match="remove one"):
        store.apply("another", {}, NOW_US)


def test_numbers_read_back_give_the_same_digest(store: ConfigurationStore) -> None:
    applied = store.apply("n", {"tiny": 1e-7, "large": 1e20, "one": 1.0}, NOW_US)
    in_force = store.read("n")
    assert in_force.digest == applied.digest


@pytest.mark.parametrize("damage", ["", "[]", "{", "[" * 100_000, '{"a":' * 17 + "{}" + "}" * 17])
def test_corrupt_file_is_reported_with_a_fix(store: ConfigurationStore, tmp_path: Path, damage: str) -> None:
    store.apply("n", {"a": 1.0}, NOW_US)
    (tmp_path / "config/n.json").write_text(damage)
    with pytest.raises(StateUnavailable, match="apply the configuration again"):
        store.read("n")


def secret(path: Path, text: str) -> str:
    key = NodeSecrets(path).load_or_create_key().public_key()
    return encrypt_secret(text, key, ("password",))


def test_plaintext_secret_appears_only_in_the_file(store: ConfigurationStore, tmp_path: Path) -> None:
    declared: dict[str, Json] = {"port": 1.0, "password": secret(tmp_path, "correct horse")}
    applied = store.apply("n", declared, NOW_US)
    assert json.loads((tmp_path / "config/n.json").read_text())["password"] == "correct horse"
    assert store.read("n") == applied
    assert applied.document == declared


def test_only_the_agent_can_read_a_document_with_a_secret(store: ConfigurationStore, tmp_path: Path) -> None:
    store.apply("n", {"port": 1.0}, NOW_US)
    file = tmp_path / "config/n.json"
    file.chmod(0o644)

    store.apply("n", {"password": secret(tmp_path, "correct horse")}, NOW_US)

    assert file.stat().st_mode & 0o777 == 0o600


def test_manually_changed_secret_is_detected_but_not_revealed(store: ConfigurationStore, tmp_path: Path) -> None:
    applied = store.apply("n", {"password": secret(tmp_path, "correct horse")}, NOW_US)
    (tmp_path / "config/n.json").write_text('{"password": "hunter2"}')
    changed = store.read("n")
    assert changed.digest != applied.digest
    assert "hunter2" not in str(changed.document)
    assert store.read("n") == changed, "each report says the same"


def test_crash_during_a_configuration_change_reveals_no_secret(
    store: ConfigurationStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store.apply("n", {"password": secret(tmp_path, "correct horse")}, NOW_US)
    before = (tmp_path / "config/n.json").read_bytes()
    store.apply("n", {"password": secret(tmp_path, "hunter2"), "port": 1.0}, NOW_US)
    (tmp_path / "config/n.json").write_bytes(before)
    found = store.read("n")
    assert "correct horse" not in str(found.document)


def test_formerly_secret_field_is_revealed_only_if_it_matches_the_declared_value(
    store: ConfigurationStore, tmp_path: Path
) -> None:
    store.apply("n", {"password": secret(tmp_path, "correct horse")}, NOW_US)
    applied = store.apply("n", {"password": "none"}, NOW_US)
    assert store.read("n") == applied
    (tmp_path / "config/n.json").write_text('{"password": "correct horse"}')
    found = store.read("n")
    assert "correct horse" not in str(found.document)


def test_secret_encrypted_for_another_key_is_rejected_with_a_fix(store: ConfigurationStore, tmp_path: Path) -> None:
    applied = store.apply("n", {"port": 1.0}, NOW_US)
    lost = secret(tmp_path, "correct horse")
    (tmp_path / "secrets.key").unlink()
    NodeSecrets(tmp_path).load_or_create_key()
    with pytest.raises(StateUnavailable, match=r"password was encrypted for key .* set it again"):
        store.apply("n", {"password": lost}, NOW_US)
    assert store.read("n") == applied
