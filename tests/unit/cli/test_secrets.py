"""Node secrets are encrypted client-side with a key that is certified by the node's certificate."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey
from google.protobuf.struct_pb2 import Struct

from souverix.cli.encryption import build_node_encryptor
from souverix.cli.exit_codes import ExitCode
from souverix.client.errors import BadInput
from souverix.node.link.certificates import AgentCertificate
from souverix.node.logs import EventLog
from souverix.trust import secret_messages
from souverix.trust.agent_proofs import encryption_key_message
from souverix.trust.documents import struct_to_document
from souverix.trust.identity import Kind
from souverix.trust.secret_values import decrypt_secrets
from souverix.v1 import command_pb2, domain_pb2, node_pb2, policy_pb2, reconnect_pb2
from tests.support.builders.certificates import CertificateTree
from tests.unit.cli.conftest import Serve
from tests.unit.cli.scripted import ScriptedController, ctl

KEY = X25519PrivateKey.generate()
PUBLIC_KEY = KEY.public_key().public_bytes_raw()


def node_with(key: reconnect_pb2.EncryptionKey | None) -> node_pb2.GetNodeResponse:
    node = node_pb2.Node(name="nodes/n1", id="n1", etag="7", domain="edge-zone-a1")
    node.agent_key.key_id = "signs"
    if key is not None:
        node.agent_key.encryption_key.CopyFrom(key)
    node.desired_state.components["app"].configuration.update({"db": {"user": "gw"}})
    return node_pb2.GetNodeResponse(node=node)


@pytest.fixture
def controller_with_node(controller: ScriptedController) -> ScriptedController:
    """A controller with the node n1, which has a key."""
    key = reconnect_pb2.EncryptionKey(public_key=PUBLIC_KEY)
    controller.on(node_pb2.GetNodeRequest, node_with(key))
    controller.on(node_pb2.UpdateNodeRequest, node_pb2.UpdateNodeResponse())
    controller.on(command_pb2.IssueCommandRequest, command_pb2.IssueCommandResponse())
    controller.on(policy_pb2.CreatePolicyRequest, policy_pb2.CreatePolicyResponse())
    return controller


def in_clear(document: Struct) -> Any:
    return decrypt_secrets(dict(struct_to_document(document)), KEY)


async def test_secret_from_a_file_is_added_to_the_existing_document(
    serve: Serve, controller_with_node: ScriptedController, tmp_path: Path
) -> None:
    (tmp_path / "password").write_text("correct horse\n")
    given = ("--secret", f"app:db.password={tmp_path / 'password'}", "--server", await serve(controller_with_node))
    result = await ctl("set", "desired-state", "n1", *given)
    assert result.exit_code == ExitCode.OK, result.err
    assert "not verified because TLS is disabled" in result.err
    [request] = controller_with_node.requests(node_pb2.UpdateNodeRequest)
    assert "correct horse" not in str(request)
    sent = in_clear(request.node.desired_state.components["app"].configuration)
    assert sent == {"db": {"user": "gw", "password": "correct horse"}}


async def test_a_marked_value_in_a_document_is_encrypted(
    serve: Serve, controller_with_node: ScriptedController, tmp_path: Path
) -> None:
    # Looks like a YAML number, and is too long to occur by chance in the random key ID or ciphertext.
    secret = "0123456776543210"
    (tmp_path / "n1.yaml").write_text(f"users: [{{name: a, key: !secret {secret}}}]\n")
    given = ("--config-file", str(tmp_path / "n1.yaml"), "--server", await serve(controller_with_node))
    result = await ctl("set", "desired-state", "n1", *given)
    assert result.exit_code == ExitCode.OK, result.err
    [declared] = controller_with_node.requests(node_pb2.UpdateNodeRequest)
    sent = declared.node.desired_state.components["app"].configuration
    assert secret not in str(sent)
    assert in_clear(sent) == {"users": [{"name": "a", "key": secret}]}


async def test_secret_in_a_job_is_rejected_with_a_hint(
    serve: Serve, controller_with_node: ScriptedController, tmp_path: Path
) -> None:
    (tmp_path / "all.yaml").write_text("action: {runScript: {parameters: {key: !secret correct horse}}}\n")
    given = ("-f", str(tmp_path / "all.yaml"), "--server", await serve(controller_with_node))
    result = await ctl("create", "job", "a/j", *given)
    assert result.exit_code == ExitCode.USAGE
    assert "only configuration values can be secret" in result.err
    assert "correct horse" not in result.err
    assert controller_with_node.calls == []


async def test_a_node_without_a_key_gets_no_secret(
    serve: Serve, controller: ScriptedController, tmp_path: Path
) -> None:
    controller.on(node_pb2.GetNodeRequest, node_with(None))
    (tmp_path / "password").write_text("correct horse")
    given = ("--secret", f"app:password={tmp_path / 'password'}", "--server", await serve(controller))
    result = await ctl("set", "desired-state", "n1", *given)
    assert result.exit_code == ExitCode.USAGE
    assert "node n1 has no encryption key yet" in result.err


def answer(request: Any, key: reconnect_pb2.EncryptionKey) -> Any:
    """Responds as a controller that knows the node n1 and its domain."""
    if isinstance(request, node_pb2.GetNodeRequest):
        return node_with(key)
    path = ["global", "region-a", request.name.removeprefix("domains/")]
    return domain_pb2.GetDomainResponse(domain=domain_pb2.Domain(path=path))


def encrypt_by_tls(tree: CertificateTree, key: reconnect_pb2.EncryptionKey) -> str:
    """Encrypts for n1 over a connection that trusts the root of `tree`."""
    roots = tree.leaf("global", Kind.USER, "alice").roots
    session: Any = SimpleNamespace(
        connection=SimpleNamespace(
            context=SimpleNamespace(tls="", ca=str(roots)), call=lambda request: answer(request, key)
        ),
        output=SimpleNamespace(note=lambda _: None),
    )
    return build_node_encryptor(session, "nodes/n1")("correct horse", ("password",))


def endorsed_key(tree: CertificateTree, node: str, kind: Kind = Kind.NODE, domain: str = "edge-zone-a1") -> Any:
    files = tree.leaf(domain, kind, node)
    own = AgentCertificate(files, EventLog(node)).current()
    return secret_messages.endorse_key(PUBLIC_KEY, encryption_key_message(node, PUBLIC_KEY), own)


def test_with_tls_the_node_certificate_must_certify_the_encryption_key(
    certificate_tree: CertificateTree, tmp_path: Path
) -> None:
    for domain in ("region-a", "edge-zone-a1"):
        good = endorsed_key(certificate_tree, "n1", domain=domain)
        document = {"password": encrypt_by_tls(certificate_tree, good)}
        assert decrypt_secrets(dict(document), KEY) == {"password": "correct horse"}

    exchanged = reconnect_pb2.EncryptionKey()
    exchanged.CopyFrom(good)
    exchanged.public_key = X25519PrivateKey.generate().public_key().public_bytes_raw()
    stranger = CertificateTree(tmp_path)
    for key, cause in (
        (exchanged, "signature does not match the certificate"),
        (reconnect_pb2.EncryptionKey(public_key=PUBLIC_KEY), "no accompanying certificate"),
        (endorsed_key(certificate_tree, "n2"), "does not match the certificate of .*n2"),
        (endorsed_key(certificate_tree, "n1", Kind.USER), "the certificate belongs to .*user/n1"),
        (endorsed_key(certificate_tree, "n1", domain="edge-zone-a2"), "the node is in domain edge-zone-a1"),
        (endorsed_key(stranger, "n1"), "no chain to a trusted root"),
    ):
        with pytest.raises(BadInput, match=f"failed to verify the encryption key for node n1: .*{cause}"):
            encrypt_by_tls(certificate_tree, key)


async def test_an_error_in_a_document_does_not_show_its_secrets(tmp_path: Path) -> None:
    (tmp_path / "n1.yaml").write_text("password: !secret correct: horse\n")
    given = ("--config-file", str(tmp_path / "n1.yaml"), "--server", "127.0.0.1:1")
    result = await ctl("set", "desired-state", "n1", *given)
    assert result.exit_code == ExitCode.USAGE
    assert "line 1: not valid YAML" in result.err
    assert "horse" not in result.err
