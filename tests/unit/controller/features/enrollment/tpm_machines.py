"""Machines with simulated TPMs, which a test drives call by call against a running controller."""

import asyncio
import contextlib
import itertools
import uuid
from collections.abc import AsyncIterator, Callable
from typing import Any

import grpc
import pytest

from controller.features.attention.checks.enrollments import check_enrollment
from controller.features.attention.state_check import CheckContext
from controller.fleet.attention.rules import AttentionLimits
from controller.fleet.attestation.bindings import read_binding_record
from controller.fleet.enrollment import hardware
from controller.fleet.enrollment.enrollments import tpm_enrollment_subject
from controller.pki.signing import Ed25519Signer
from controller.scheduling.steady_clock import wall_clock_ms
from federation.events.aspects import DOMAIN_SPEC, ENDORSEMENT_KEY, EXISTENCE, TPM_MANUFACTURER
from federation.writes.proposal import Proposal
from souverix.agent.v1 import join_pb2, nodelink_pb2
from souverix.internal.v1.records_pb2 import Existence
from souverix.tpm.keys import NodeKeys
from souverix.trust.ca import new_csr
from souverix.trust.certificates import parse_der, parse_pem, to_der
from souverix.trust.channels import ClientTls
from souverix.trust.files import Credentials, TrustFiles
from souverix.trust.identity import Kind
from souverix.trust.keys import TlsKey, new_tls_key, sign_with_tls_key
from souverix.trust.renewal import sign, tpm_claim_digest, tpm_claim_message
from souverix.v1 import domain_pb2, endorsement_pb2, enrollment_pb2, node_pb2
from tests.unit.controller.enrollment_harness import DOMAIN, EnrollmentHarness, serve_enrollment
from tests.unit.controller.nodelink.scripted_links import ScriptedRelay, sign_challenge
from tools.lab.channels import open_channel
from tools.lab.federation import LocalFederation
from tools.lab.swtpm import Swtpm


async def expect_rpc_status(call: Any, words: str) -> grpc.StatusCode:
    with pytest.raises(grpc.aio.AioRpcError) as error:
        await call
    assert words in str(error.value.details())
    return error.value.code()


class TpmSite:
    """The controller, and a relay through which machines connect."""

    def __init__(
        self, zone: EnrollmentHarness, stack: contextlib.AsyncExitStack, new_tpm: Callable[..., Swtpm]
    ) -> None:
        self.zone, self.stub, self.state = zone, zone.stub, zone.replica.state
        self._stack, self._new_tpm = stack, new_tpm
        self._tls = zone.federation.certificates.client_tls(DOMAIN)
        self.relay = ScriptedRelay(self, shown=self.issue_manually(Kind.RELAY, "relay-1"))
        self.streams = itertools.count()

    def issue_manually(self, kind: Kind, name: str) -> Credentials:
        return TrustFiles.in_directory(self.zone.federation.certificates.leaf(DOMAIN, kind, name)).read()

    def channel_as(self, shown: Credentials) -> grpc.aio.Channel:
        tls = ClientTls.from_credentials(shown, self._tls.server_name)
        channel = open_channel(self.zone.federation.address(DOMAIN), (), tls)
        self._stack.push_async_callback(channel.close)
        return channel

    def credentials(self, key: TlsKey, issued: join_pb2.IssuedCertificate) -> Credentials:
        return Credentials(key, tuple(map(parse_der, issued.certificates)), tuple(parse_pem(self._tls.roots_pem)))

    async def machine(self, node: str = "", **options: Any) -> Machine:
        machine = Machine(self, await asyncio.to_thread(self._new_tpm, **options), node)
        await machine.make_keys()
        return machine

    async def bound(self, node: str = "n1") -> Machine:
        """Returns a connected machine that has enrolled with a registered endorsement key."""
        machine = await self.machine()
        await self.list(machine, node)
        assert not await machine.enroll()
        assert not await machine.link()
        return machine

    async def enroll_without_tpm(self, node: str = "n1") -> Machine:
        """Returns a machine that has enrolled without its TPM."""
        machine, key = await self.machine(node), new_tls_key()
        reply = await self.zone.enroll(await self.zone.token(node=node), node, key)
        machine.own = machine.enroll_without_tpm = self.credentials(key, reply.issued)
        return machine

    async def list(self, machine: Machine, node: str, number: int = 0, domain: str = DOMAIN, **labels: str) -> None:
        """Writes an entry without API validation, as concurrent controllers can. Without a node, deletes it."""
        key = machine.swtpm.fingerprints[number]
        entry = endorsement_pb2.EndorsementKeySpec(fingerprint=key, node=node, labels=labels)
        await self._write(domain, hardware.get_entry_subject(key), ENDORSEMENT_KEY, entry, exists=bool(node))

    async def trust(self, machine: Machine, domain: str = DOMAIN) -> None:
        spec = endorsement_pb2.TpmManufacturerSpec(certificates=machine.swtpm.manufacturer.root_pem.decode())
        await self._write(domain, "tpm-manufacturers/acme", TPM_MANUFACTURER, spec)

    async def require_hardware_keys(self) -> None:
        await self._write(DOMAIN, f"domains/{DOMAIN}", DOMAIN_SPEC, domain_pb2.DomainSpec(requires_hardware_keys=True))

    async def _write(self, domain: str, subject: str, aspect: Any, body: Any, *, exists: bool = True) -> None:
        def decide(proposal: Proposal) -> None:
            proposal.write(domain, subject, aspect, body, principal="user:operator")
            proposal.write(domain, subject, EXISTENCE, Existence(exists=exists), principal="user:operator")

        await self.zone.replica.journal().submit(decide)

    def binding(self, node: str = "n1") -> Any:
        return read_binding_record(self.state, node, DOMAIN)

    async def transit(self, transition: str, **fields: Any) -> None:
        name = f"LIFECYCLE_TRANSITION_{transition}"
        await self.stub.TransitionNode(
            node_pb2.TransitionNodeRequest(name="nodes/n1", transition=name, reason="test", **fields)
        )


@contextlib.asynccontextmanager
async def run_tpm_site(federation: LocalFederation, new_tpm: Callable[..., Swtpm]) -> AsyncIterator[TpmSite]:
    async with serve_enrollment(federation) as zone, contextlib.AsyncExitStack() as stack:
        site = TpmSite(zone, stack, new_tpm)
        assert (await site.relay.handshake()).HasField("welcome")
        yield site


class Machine:
    """A TPM and a disk."""

    keys: NodeKeys
    own: Credentials

    def __init__(self, site: TpmSite, swtpm: Swtpm, node: str) -> None:
        self.site, self.swtpm, self.node = site, swtpm, node
        self.agent_key, self.agent_instance_id = Ed25519Signer.generate(), uuid.uuid4().hex
        self.enroll_without_tpm: Credentials | None = None
        self.subject = tpm_enrollment_subject(swtpm.fingerprints[0])
        self.enrollment = f"domains/{DOMAIN}/{self.subject}"
        self.stream = 0

    async def make_keys(self) -> None:
        self.keys = await asyncio.to_thread(NodeKeys.create, self.swtpm.tpm)

    async def clear(self) -> None:
        await asyncio.to_thread(self.swtpm.clear)
        await self.make_keys()

    async def copy_disk(self) -> Machine:
        copy = await self.site.machine(self.node)
        copy.agent_key, copy.enroll_without_tpm, copy.own = self.agent_key, self.enroll_without_tpm, self.own
        return copy

    async def claim(self, token: str = "") -> join_pb2.TpmClaim:
        claim = join_pb2.TpmClaim(
            attestation_key=self.keys.attestation.public.data,
            tls_key=self.keys.tls.public.data,
            secrets_key=self.keys.secrets.public.data,
            node=self.node,
            token=token,
            certificate=to_der(self.enroll_without_tpm.leaf) if self.enroll_without_tpm else b"",
            agent_instance_id=self.agent_instance_id,
        )
        for endorsement_key in await asyncio.to_thread(self.swtpm.tpm.endorsement_keys):
            claim.endorsement_keys.add(public=endorsement_key.public.data, certificate=endorsement_key.certificate)
        return claim

    async def proof(self, claim: join_pb2.TpmClaim) -> join_pb2.EnrollByTpmRequest:
        encoded = claim.SerializeToString()
        begun = await self.site.zone.join.BeginTpmEnrollment(join_pb2.BeginTpmEnrollmentRequest(claim=encoded))
        return await asyncio.to_thread(self._answer, encoded, begun)

    def _answer(self, claim: bytes, begun: Any) -> join_pb2.EnrollByTpmRequest:
        tpm, signer = self.swtpm.tpm, self.keys.attestation.wrapped
        message, digest = tpm_claim_message(begun.nonce, claim), tpm_claim_digest(begun.nonce, claim)
        pairs = zip(tpm.endorsement_keys(), begun.credentials, strict=False)
        return join_pb2.EnrollByTpmRequest(
            claim=claim,
            nonce=begun.nonce,
            activated=[tpm.activate(key, signer, c.blob, c.encrypted_seed) for key, c in pairs],
            tls_certification=tpm.certify(self.keys.tls.wrapped, signer, digest)._asdict(),
            secrets_certification=tpm.certify(self.keys.secrets.wrapped, signer, digest)._asdict(),
            certificate_signature=sign_with_tls_key(self.enroll_without_tpm.key, message)
            if self.enroll_without_tpm
            else b"",
            agent_signature=self.agent_key.sign(message),
        )

    async def enroll(self, token: str = "", claim: join_pb2.TpmClaim | None = None) -> str:
        """Returns why the enrollment is pending, or an empty string once the machine has its certificate."""
        reply = await self.site.zone.join.EnrollByTpm(await self.proof(claim or await self.claim(token)))
        if not reply.pending.message:
            self.own = self.site.credentials(self.keys.tls, reply.issued)
            self.node = self.own.identity.name
        return str(reply.pending.message)

    async def approve(self) -> None:
        await self.site.stub.ApproveEnrollment(enrollment_pb2.ApproveEnrollmentRequest(name=self.enrollment))

    async def link(self, secrets_key: bytes = b"") -> str:
        """Connects, and returns the rejection reason, or an empty string on success."""
        relay, self.stream = self.site.relay, next(self.site.streams)
        hello = nodelink_pb2.AgentHello(
            node=self.node, public_key=self.agent_key.public_key, source="s1", agent_instance_id=self.agent_instance_id
        )
        await relay.request(self.stream, hello=hello)
        answer = await self.receive("challenge", "goodbye")
        if answer.HasField("challenge"):
            words = (answer.fence.controller, self.node, "s1", self.agent_instance_id)
            proof = await asyncio.to_thread(sign_challenge, self.agent_key, self.own, words, answer.challenge.nonce)
            proof.encryption_key.public_key = secrets_key
            await relay.request(self.stream, proof=proof)
            answer = await self.receive("welcome", "goodbye")
        return str(answer.goodbye.message)

    async def receive(self, *kinds: str) -> Any:
        while True:
            frame = (await self.site.relay.receive_for_node(self.stream)).response
            if frame.WhichOneof("kind") in kinds:
                return frame

    async def recover(self, key: TlsKey | None = None) -> Credentials:
        """Obtains a replacement certificate, for the same key or another."""
        join, key = self.site.zone.join, key or self.own.key
        nonce = (await join.BeginRecovery(join_pb2.BeginRecoveryRequest())).nonce
        request = await asyncio.to_thread(new_csr, key)
        signature = await asyncio.to_thread(sign, self.own.key, nonce, request)
        reply = await join.RecoverCertificate(
            join_pb2.RecoverCertificateRequest(
                certificate=to_der(self.own.leaf), request=request, nonce=nonce, signature=signature
            )
        )
        return self.site.credentials(key, reply.issued)

    def items(self, later_ms: int = 0) -> list[Any]:
        """Returns the kinds of attention items about its enrollment."""
        context = CheckContext(
            self.site.state, AttentionLimits(), DOMAIN, wall_clock_ms() + later_ms, count_nodes=lambda _: 0
        )
        return [condition.kind for condition in check_enrollment.evaluate(context, DOMAIN, self.subject).conditions]
