"""Fake calls that present a client certificate, and a regional authenticator that checks them."""

from datetime import datetime, timedelta
from typing import Any

import pytest

from controller.auth.active_calls import ClientRejected
from controller.auth.client_identity import CertificateAuthenticator
from federation.events.aspects import CERTIFICATE_AUTHORITY
from souverix.internal.v1 import records_pb2
from souverix.trust.certificates import to_der
from souverix.trust.files import Credentials, ReloadedCredentials
from souverix.trust.identity import Kind
from tests.support.builders.certificates import CertificateTree
from tests.support.fakes.memory_controller import MemoryController, child_controller, root_controller


class TlsCallContext:
    """A fake gRPC context for a TLS connection."""

    def __init__(self, presented: Credentials | None) -> None:
        self._shown = presented

    def auth_context(self) -> dict[str, list[bytes]]:
        properties = {"transport_security_type": [b"ssl"]}
        if self._shown is not None:
            properties["x509_pem_cert"] = [self._shown.chain_pem.split(b"-----END")[0] + b"-----END CERTIFICATE-----\n"]
        return properties

    def peer(self) -> str:
        return "ipv4:192.0.2.7:4711"

    def time_remaining(self) -> None:
        return None

    def invocation_metadata(self) -> tuple[tuple[str, str], ...]:
        return (("souverix-principal", "user:admin"),)


class Region:
    """The client authenticator of region-a's controller, with a manual clock."""

    def __init__(self, tree: CertificateTree) -> None:
        self.tree = tree
        self.now = tree.made_at
        self.root = root_controller()
        self.controller = child_controller(self.root, "region-a-control", "region-a")
        self.held = ReloadedCredentials(tree.controller("region-a"))
        self.authenticator = CertificateAuthenticator(self.held, self.controller.state, lambda: self.now)

    def publish_ca(self, domain: str, *certificates: Any, by: MemoryController | None = None) -> None:
        """Publishes a CA as the parent does during bootstrap."""
        writer = by or self.controller
        record = records_pb2.CertificateAuthority(domain=domain, certificates=[to_der(c) for c in certificates])
        writer.submit(
            lambda p: p.write(domain, f"domains/{domain}", CERTIFICATE_AUTHORITY, record, principal="user:test")
        )
        if writer.last_applied is not None:
            self.authenticator.on_commit(writer.last_applied)

    def rejection_reason(self, presented: Credentials | None) -> str:
        with pytest.raises(ClientRejected) as exc_info:
            self.authenticator.authenticate(TlsCallContext(presented))
        return exc_info.value.reason


def issue_leaf(
    region: Region,
    domain: str,
    kind: Kind = Kind.USER,
    name: str = "alice",
    lifetime: timedelta | None = None,
    at: datetime | None = None,
) -> Credentials:
    return region.tree.leaf(domain, kind, name, lifetime=lifetime, at=at).read()
