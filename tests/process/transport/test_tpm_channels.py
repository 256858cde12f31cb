"""gRPC's custom signer, with a key in swtpm and a real listener."""

import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import grpc
import pytest

from souverix.tpm.device import MAX_WAITING_CALLS
from souverix.tpm.keys import NodeKeys
from souverix.trust import channels
from souverix.trust.ca import new_root
from souverix.trust.channels import ClientTls, ListenerTls
from souverix.trust.errors import FilesUnusable
from souverix.trust.files import ReloadedCredentials, TrustFiles, write_identity
from souverix.trust.identity import Kind
from souverix.trust.keys import TlsKey, new_tls_key, sign_with_tls_key
from souverix.trust.root_ca_rotation import rechain_credentials
from tools.lab.certificates import LocalCertificates
from tools.lab.channels import open_blocking_channel
from tools.lab.swtpm import Swtpm
from tools.lab.waiting import DEADLINE_S, wait_until

#: The listener has no methods, so this is its answer after a handshake.
ACCEPTED = "Method not found"


@dataclass
class TpmChannelHarness:
    tpm: Swtpm
    files: TrustFiles
    address: str
    in_file: ClientTls

    def channel(self) -> Any:
        """Opens a channel whose gRPC thread is a daemon thread, so that a failed test cannot hang pytest."""
        tls = ClientTls.from_credentials(self.files.read(), self.in_file.server_name)
        return self.tpm.tpm.submit(lambda: open_blocking_channel(self.address, (), tls)).result()


def answer(channel: Any) -> str:
    with channel, pytest.raises(grpc.RpcError) as raised:
        channel.unary_unary("/no/Method")(b"", timeout=DEADLINE_S)
    return str(raised.value.details())


@pytest.fixture
def site(new_tpm: Callable[[], Swtpm], tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[TpmChannelHarness]:
    monkeypatch.setattr(channels, "_signing_channels", 0)
    certificates, tpm = LocalCertificates(tmp_path, [("global", "")]), new_tpm()
    keys, issuer = NodeKeys.create(tpm.tpm), certificates.issuer("global")
    leaf = issuer.issue(keys.tls.public_key(), Kind.NODE, "edge-7", datetime.now(UTC))
    directory = certificates.leaf("global", Kind.NODE, "edge-7")
    write_identity(directory, keys.to_pem(), (leaf, *issuer.intermediates))
    served = TrustFiles.in_directory(certificates.leaf("global", Kind.CONTROLLER, "control"))
    server = grpc.server(ThreadPoolExecutor(1))
    port = server.add_secure_port("127.0.0.1:0", ListenerTls(ReloadedCredentials(served)).credentials())
    server.start()
    yield TpmChannelHarness(
        tpm, TrustFiles.in_directory(directory), f"127.0.0.1:{port}", certificates.client_tls("global")
    )
    server.stop(0).wait()


def test_tpm_signing_error_reaches_the_caller(site: TpmChannelHarness) -> None:
    assert ACCEPTED in answer(site.channel())
    site.tpm.power_cut()
    assert ACCEPTED in answer(site.channel())
    site.tpm.clear()
    assert "was cleared" in answer(site.channel())


def test_slow_signature_blocks_no_other_channel_and_can_finish_after_close(
    site: TpmChannelHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    begun, released = threading.Event(), threading.Event()

    def slowly(key: TlsKey, message: bytes) -> bytes:
        begun.set()
        released.wait()
        return sign_with_tls_key(key, message)

    monkeypatch.setattr(channels, "sign_with_tls_key", slowly)
    keys = site.files.read().tpm_keys
    assert keys
    with site.channel() as channel:
        call = channel.unary_unary("/no/Method").future(b"")
        assert begun.wait(DEADLINE_S)
        assert ACCEPTED in answer(open_blocking_channel(site.address, (), site.in_file))
        waiting = [keys.tpm.submit(bytes) for _ in range(MAX_WAITING_CALLS - 1)]
        assert "still busy" in answer(site.channel())
        call.cancel()
    released.set()
    waiting[-1].result(DEADLINE_S)
    assert ACCEPTED in answer(site.channel())


def test_grpc_uses_one_thread_per_open_tpm_channel(site: TpmChannelHarness) -> None:
    before = set(threading.enumerate())
    with site.channel():
        (thread,) = (thread for thread in set(threading.enumerate()) - before if "lambda" in thread.name)
    wait_until(lambda: not thread.is_alive(), "the end of the thread")
    assert channels.tpm_channel_count() == 1


def test_a_rotation_keeps_the_keys_and_needs_no_tpm(site: TpmChannelHarness) -> None:
    site.tpm.stop()
    own = site.files.read()
    root = new_root(new_tls_key(), "souverix.local", "global", datetime.now(UTC)).certificate
    for authorities in (own.certificates[1:], ()):
        assert rechain_credentials(own, (*own.roots, root), authorities).key_pem == own.key_pem


def test_corrupt_keys_are_not_mistaken_for_a_cleared_tpm(site: TpmChannelHarness) -> None:
    first, _, *rest = site.files.key.read_bytes().splitlines(keepends=True)
    site.files.key.write_bytes(b"".join((first, *rest)))
    with pytest.raises(FilesUnusable, match=r"identity\.pem: .* corrupt"):
        site.files.read()
