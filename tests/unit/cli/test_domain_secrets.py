"""Secrets are encrypted with a domain key that is certified by the domain's own controller."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import yaml
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

from souverix.cli.encryption import build_domain_encryptor
from souverix.client.errors import BadInput
from souverix.trust.documents import struct_to_document
from souverix.trust.identity import Kind
from souverix.trust.secret_messages import build_domain_key_message, endorse_key
from souverix.trust.secret_values import decrypt_secrets, encryption_key_id
from souverix.v1 import policy_pb2, secret_pb2
from tests.support.builders.certificates import CertificateTree
from tests.unit.cli.conftest import Serve
from tests.unit.cli.scripted import ScriptedController, ctl

KEY, ZONE = X25519PrivateKey.generate(), "edge-zone-a1"

FILE = f"""# Grüße
---
owner: team
---
policy:
  name: {ZONE}/base
  spec:
    components:
      app:
        configuration:
          users: [{{password: !secret 'a: b'}}]  # Stays.
          key: !secret |
            two
            lines

      # Stays, too.
      configuration:
        configuration:
          pin: !secret 0123
"""


def secret_key_message(domain: str = ZONE) -> secret_pb2.SecretKey:
    public = KEY.public_key()
    return secret_pb2.SecretKey(
        name=f"{domain}/{'0' * 16}/{encryption_key_id(public)}", key={"public_key": public.public_bytes_raw()}
    )


@pytest.fixture
async def server(serve: Serve, controller: ScriptedController) -> tuple[str, str]:
    controller.on(secret_pb2.RequestSecretKeyRequest, secret_pb2.RequestSecretKeyResponse(key=secret_key_message()))
    controller.on(policy_pb2.CreatePolicyRequest, policy_pb2.CreatePolicyResponse())
    return "--server", await serve(controller)


async def test_a_file_is_encrypted_once_and_keeps_its_comments(server: tuple[str, str], tmp_path: Path) -> None:
    file = tmp_path / "fleet.yaml"
    file.write_text(FILE)
    assert "3 secrets encrypted" in (await ctl("create", "secrets", "-f", str(file), *server)).err
    text = file.read_text()
    spec = list(yaml.safe_load_all(text))[1]["policy"]["spec"]
    assert decrypt_secrets(spec["components"]["app"]["configuration"], KEY) == {
        "users": [{"password": "a: b"}],
        "key": "two\nlines\n",
    }
    assert decrypt_secrets(spec["components"]["configuration"]["configuration"], KEY) == {"pin": "0123"}
    assert text.count("#") == FILE.count("#")
    assert "0 secrets encrypted" in (await ctl("create", "secrets", "-f", str(file), *server)).err
    assert file.read_text() == text


@pytest.mark.parametrize(
    ("spec", "cause"),
    [
        ("components: {app: {configuration: {a: &x !secret b, c: *x}}}", "is a YAML alias"),
        ("version: !secret b", "only configuration values can be secret"),
    ],
)
async def test_a_file_with_a_misplaced_secret_is_not_changed(
    server: tuple[str, str], tmp_path: Path, spec: str, cause: str
) -> None:
    file, text = tmp_path / "fleet.yaml", f"{FILE}---\npolicy: {{name: {ZONE}/p, spec: {{{spec}}}}}"
    file.write_text(text)
    assert cause in (await ctl("create", "secrets", "-f", str(file), *server)).err
    assert file.read_text() == text


async def test_options_and_files_set_secrets_for_named_components(
    server: tuple[str, str], controller: ScriptedController, tmp_path: Path
) -> None:
    (tmp_path / "spec.yaml").write_text("components: {db: {configuration: {a: !secret one}}}")
    (tmp_path / "b").write_text("two")
    given = ("-f", str(tmp_path / "spec.yaml"), "--secret", f"db:b.c={tmp_path / 'b'}", "--yes")
    await ctl("create", "policy", f"{ZONE}/base", *given, *server)
    spec = controller.requests(policy_pb2.CreatePolicyRequest)[-1].spec
    document = struct_to_document(spec.components["db"].configuration)
    assert document != decrypt_secrets(document, KEY) == {"a": "one", "b": {"c": "two"}}
    assert list(spec.components) == ["db"]


def test_upstream_controller_cannot_substitute_its_own_key(certificate_tree: CertificateTree) -> None:
    def encrypt(signer: str, kind: Kind = Kind.CONTROLLER, of: str = ZONE, holder: str = "") -> str:
        key, files = secret_key_message(of), certificate_tree.leaf(signer, kind, f"{signer}-control")
        key.key.CopyFrom(endorse_key(key.key.public_key, build_domain_key_message(key), files.read()))
        reply = SimpleNamespace(
            key=key, domains=[], HasField=bool, domain=SimpleNamespace(path=["global", "region-a", ZONE])
        )
        session: Any = SimpleNamespace(
            connection=SimpleNamespace(context=SimpleNamespace(tls="", ca=str(files.roots)), call=lambda _: reply),
            output=SimpleNamespace(note=lambda _: None),
        )
        return build_domain_encryptor(session, ZONE, holder)("x", ("password",))

    assert encrypt(ZONE)
    assert encrypt("region-a", holder="region-a")
    lies: list[dict[str, Any]] = [
        {"signer": "global"},
        {"signer": "global", "holder": "region-a"},
        {"signer": ZONE, "of": "global"},
        {"signer": ZONE, "kind": Kind.NODE},
    ]
    for lie in lies:
        with pytest.raises(BadInput, match="failed to verify the encryption key"):
            encrypt(**lie)
