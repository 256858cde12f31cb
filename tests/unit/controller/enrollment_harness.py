"""Runs a controller with its domain's CA, mTLS and an enrollment listener, and enrolls machines."""

import contextlib
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from controller.app import run_replica
from controller.config.file import load_config
from controller.replica.replica import Replica
from souverix.agent.v1 import join_pb2
from souverix.join.listener import IssuedChain, PinnedRoots
from souverix.trust.ca import new_csr
from souverix.trust.channels import ClientTls
from souverix.trust.files import write_identity, write_roots
from souverix.trust.keys import TlsKey, to_pem
from souverix.v1 import audit_pb2, enrollment_pb2
from tools.lab.channels import open_channel
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan, Setup
from tools.lab.stubs import Stub
from tools.lab.waiting import DEADLINE_S, until

DOMAIN = "global"
PLAN = DomainPlan(DOMAIN, kind="global", level="global", log="sqlite")
NODE = enrollment_pb2.ENROLLMENT_KIND_NODE
RELAY = enrollment_pb2.ENROLLMENT_KIND_RELAY


@dataclass
class EnrollmentHarness:
    """A running controller, an administrator's stubs, and the inputs for enrolling a machine."""

    federation: LocalFederation
    replica: Replica
    #: Calls as an administrator.
    stub: Stub
    #: Calls as a machine without a certificate.
    join: Stub

    @property
    def address(self) -> str:
        return self.federation.enrollment_address(DOMAIN)

    @property
    def pinned(self) -> PinnedRoots:
        return PinnedRoots(fingerprint=self.federation.certificates.root_fingerprint)

    async def token(self, kind: Any = NODE, **spec: Any) -> str:
        """Creates a token and returns its secret."""
        request = enrollment_pb2.CreateJoinTokenRequest(spec=enrollment_pb2.JoinTokenSpec(kind=kind, **spec))
        reply = await self.stub.CreateJoinToken(request, timeout=DEADLINE_S)
        assert reply.root_fingerprint == self.federation.certificates.root_fingerprint
        secret: str = reply.secret
        return secret

    async def enroll(self, token: str, node: str, key: TlsKey) -> join_pb2.EnrollResponse:
        """Sends one enrollment request as a new machine."""
        request = join_pb2.EnrollRequest(token=token, node=node, request=new_csr(key))
        reply: join_pb2.EnrollResponse = await self.join.Enroll(request, timeout=DEADLINE_S)
        return reply

    def audited(self, action: str) -> list[audit_pb2.AuditRecord]:
        records = [item.write.body() for item in self.replica.state.audits]
        return [record for record in records if record.action == action]

    def audited_rejections(self) -> list[str]:
        """Returns the reasons of rejected enrollments in the audit log."""
        return [
            item.write.body().reason for item in self.replica.state.audits if "JoinService" in item.write.body().action
        ]


def create_enrollment_files(directory: Path, **options: Any) -> LocalFederation:
    """Creates the files of a root controller that enrolls machines."""
    federation = LocalFederation(directory, [PLAN], setup=Setup.OFFLINE_CA, enrolling=[DOMAIN], **options)
    federation.lay_out()
    return federation


@contextlib.asynccontextmanager
async def serve_enrollment(federation: LocalFederation) -> AsyncIterator[EnrollmentHarness]:
    """Runs the controller."""
    async with (
        run_replica(load_config(federation.config_path(DOMAIN))) as replica,
        open_channel(federation.address(DOMAIN), (), federation.client_tls(DOMAIN)) as channel,
    ):
        await until(lambda: replica.is_leader, "the leadership")
        await until(lambda: DOMAIN in replica.state.authority.records, "the genesis")
        listener = federation.enrollment_address(DOMAIN)
        certificates = federation.certificates
        roots = certificates.client_tls(DOMAIN).roots_pem
        tls = ClientTls(roots, certificates.client_tls(DOMAIN).server_name)
        async with open_channel(listener, (), tls) as newcomers:
            await newcomers.channel_ready()
            yield EnrollmentHarness(federation, replica, Stub(channel), Stub(newcomers))


def store_credentials(directory: Path, key: TlsKey, issued: IssuedChain) -> Path:
    """Stores an issued certificate, as a machine does."""
    directory.mkdir(parents=True, exist_ok=True)
    write_roots(directory, issued.roots)
    write_identity(directory, to_pem(key), issued.certificates)
    return directory
