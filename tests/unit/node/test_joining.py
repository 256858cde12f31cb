"""Node enrollment: input validation before connecting, key persistence, and controller verification."""

import stat
from pathlib import Path
from typing import Any

import grpc.aio
import pytest

from souverix.agent.v1 import join_pb2, join_pb2_grpc
from souverix.join.errors import JoinRejected, JoinUnavailable
from souverix.join.listener import verify_issued_certificate
from souverix.join.pending_key import KEY_FILE
from souverix.node.errors import SettingsInvalid
from souverix.node.link.joining import enroll_into_directory, fetch_wipe_order, load_pinned_roots, recover_in_directory
from souverix.trust.certificates import fingerprint, to_der
from souverix.trust.channels import ListenerTls
from souverix.trust.errors import FilesUnusable
from souverix.trust.files import ReloadedCredentials, TrustFiles, write_roots
from souverix.trust.identity import Kind
from tests.support.builders.certificates import CertificateTree, create_child_ca

TOKEN = f"global.t1.{'0' * 64}"
ZONE = "edge-zone-a1"


def test_root_must_be_pinned_by_fingerprint_or_file(certificate_tree: CertificateTree, tmp_path: Path) -> None:
    with pytest.raises(SettingsInvalid, match="--root-fingerprint"):
        load_pinned_roots(tmp_path, "", None)
    with pytest.raises(SettingsInvalid, match="64 hexadecimal"):
        load_pinned_roots(tmp_path, "abc", None)
    root = certificate_tree.root.certificate
    written = ":".join(fingerprint(root)[i : i + 2] for i in range(0, 64, 2)).upper()
    assert load_pinned_roots(tmp_path, written, None).select_trusted([root]) == (root,)
    write_roots(tmp_path, [root])
    assert load_pinned_roots(tmp_path, "", None).roots == (root,)
    with pytest.raises(FilesUnusable, match="failed to read"):
        load_pinned_roots(tmp_path, "", tmp_path / "none.pem")


async def test_key_is_retained_while_the_controller_is_unreachable(
    certificate_tree: CertificateTree, tmp_path: Path
) -> None:
    write_roots(tmp_path, certificate_tree.root.certificates)
    pinned = load_pinned_roots(tmp_path, "", None)
    kept = []
    for _ in range(2):
        with pytest.raises(JoinUnavailable, match="refused"):
            await enroll_into_directory(tmp_path, ["127.0.0.1:1"], TOKEN, "n1", pinned, 0)
        kept.append((tmp_path / KEY_FILE).read_bytes())
    assert kept[0] == kept[1]
    assert stat.S_IMODE((tmp_path / KEY_FILE).stat().st_mode) == 0o600


async def test_invalid_token_is_reported_before_connecting(tmp_path: Path) -> None:
    pinned = load_pinned_roots(tmp_path, "0" * 64, None)
    with pytest.raises(SettingsInvalid, match=r"DOMAIN\.ID\.SECRET"):
        await enroll_into_directory(tmp_path, ["127.0.0.1:1"], "abc", "n1", pinned, 0)
    with pytest.raises(FilesUnusable, match="failed to read"):
        await recover_in_directory(tmp_path, ["127.0.0.1:1"], 0)


def of_a_namesake(tree: CertificateTree, kind: Kind, name: str) -> TrustFiles:
    """Returns a certificate from another domain named ZONE, which a sibling of ZONE has created."""
    namesake = create_child_ca(tree.authorities["edge-zone-a2"], ZONE, tree.made_at)
    return tree.leaf(ZONE, kind, name, authority=namesake)


def test_renewed_certificate_from_another_domain_with_the_same_name_is_rejected(
    certificate_tree: CertificateTree,
) -> None:
    old = certificate_tree.leaf(ZONE, Kind.NODE, "n1").read()
    fed = of_a_namesake(certificate_tree, Kind.NODE, "n1").read()
    issued = join_pb2.IssuedCertificate(certificates=map(to_der, fed.certificates))
    with pytest.raises(JoinRejected, match="not the requested identity"):
        verify_issued_certificate(issued, old.roots, fed.key, [Kind.NODE], old.path, "n1")


class WipingListener(join_pb2_grpc.JoinServiceServicer):
    """An enrollment listener that orders every machine to wipe itself."""

    def __init__(self, credentials: ReloadedCredentials) -> None:
        self._held = credentials.current

    async def GetTrustAnchors(self, request: Any, context: Any) -> Any:  # noqa: N802
        chain, roots = map(to_der, self._held.certificates), map(to_der, self._held.roots)
        return join_pb2.GetTrustAnchorsResponse(certificates=chain, roots=roots)

    async def GetWipeOrder(self, request: Any, context: Any) -> Any:  # noqa: N802
        return join_pb2.GetWipeOrderResponse(order="wipe")


@pytest.mark.parametrize("server", ["controller", "relay", "namesake"])
async def test_only_the_nodes_own_controller_can_order_a_wipe(certificate_tree: CertificateTree, server: str) -> None:
    files = {
        "controller": certificate_tree.controller(ZONE),
        "relay": certificate_tree.leaf(ZONE, Kind.RELAY, "relay-1"),
        "namesake": of_a_namesake(certificate_tree, Kind.CONTROLLER, f"{ZONE}-control"),
    }
    credentials, listener = ReloadedCredentials(files[server]), grpc.aio.server()
    join_pb2_grpc.add_JoinServiceServicer_to_server(WipingListener(credentials), listener)
    tls = ListenerTls(credentials, require_certificates=False).credentials()
    address = f"127.0.0.1:{listener.add_secure_port('127.0.0.1:0', tls)}"
    await listener.start()
    try:
        order = fetch_wipe_order([address], certificate_tree.leaf(ZONE, Kind.NODE, "n1").read())
        if server == "controller":
            assert await order == ("wipe", ZONE)
        else:
            with pytest.raises(JoinRejected, match="no credentials were sent"):
                await order
    finally:
        await listener.stop(None)


async def test_certificate_renewal_after_the_handshake_is_a_retryable_error(certificate_tree: CertificateTree) -> None:
    old = ReloadedCredentials(certificate_tree.leaf(ZONE, Kind.CONTROLLER, "old"))
    renewed, listener = ReloadedCredentials(certificate_tree.controller(ZONE)), grpc.aio.server()
    join_pb2_grpc.add_JoinServiceServicer_to_server(WipingListener(renewed), listener)
    tls = ListenerTls(old, require_certificates=False).credentials()
    address = f"127.0.0.1:{listener.add_secure_port('127.0.0.1:0', tls)}"
    await listener.start()
    try:
        with pytest.raises(JoinUnavailable, match=r"just renewed .* no credentials were sent"):
            await fetch_wipe_order([address], certificate_tree.leaf(ZONE, Kind.NODE, "n1").read())
    finally:
        await listener.stop(None)
