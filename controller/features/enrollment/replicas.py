"""Admits another replica of this controller: it gets a backup with all keys, and a place in the directory."""

from __future__ import annotations

import asyncio
import hashlib
import math
import time
from collections.abc import AsyncGenerator, Iterator
from contextlib import aclosing, contextmanager

import grpc

from controller.auth.client_identity import CertificateAuthenticator
from controller.errors.exceptions import ServiceError
from controller.eventlog.archive.archived_log import ArchivedLog
from controller.eventlog.etcd_replicas import EtcdReplicas
from controller.eventlog.local_log import is_shared
from controller.eventlog.membership import Membership
from controller.features.backup.making import BackupMaker, BackupSources
from controller.fleet.audit.entries import write_audit
from controller.fleet.enrollment import tokens
from controller.fleet.enrollment.errors import EnrollmentRejected
from controller.fleet.facts import Facts
from controller.pki.issuing import Issuer
from controller.replica.configured_log import read_membership
from controller.replica.directory import ReplicaDirectory
from controller.replica.replica import Replica
from controller.scheduling.steady_clock import wall_clock_ms
from federation.errors import InvalidField, WrongState
from federation.events.aspects import JOIN_TOKEN
from federation.writes.proposal import Proposal
from souverix.agent.v1 import join_pb2
from souverix.dial.learning import MAX_REPLICAS
from souverix.formats.backup.keys import is_recipient
from souverix.formats.backup.layout import MEMBERSHIP, ORIGIN_LABEL, ORIGIN_PROOF, TRUST_BUNDLE
from souverix.settings.addresses import is_host, join_host_port
from souverix.trust.keys import sign_with_tls_key
from souverix.v1 import audit_pb2, enrollment_pb2, replica_pb2

#: Most bytes of the backup in one message: within the limit of the enrollment listener.
DATA_BYTES = 60 * 1024

#: When a replica that must wait for another one should ask again.
RETRY_MS = 2_000

#: A newcomer must read so many bytes per second, and may fall so many seconds behind that. Others wait for it.
MIN_BYTES_PER_S = 256 * 1024
PATIENCE_S = 30.0

_KIND = enrollment_pb2.ENROLLMENT_KIND_REPLICA


def shared_etcd_of(replica: Replica) -> EtcdReplicas:
    """Returns the etcd that a further replica would use. Raises `WrongState` if there is none."""
    etcd = ReplicaDirectory(replica).etcd
    if etcd is None or not is_shared(replica.config):
        raise WrongState(
            f"only one replica can have the log of {replica.config.controller.id}: first run `souverix-controller "
            "move-log` on its host",
            domain=replica.config.controller.domain,
        )
    return etcd


class _Turn:
    """The turn of one newcomer. Only the time for which it keeps the leader waiting counts."""

    def __init__(self) -> None:
        #: From this monotonic time on, another one may begin.
        self.ends_s = math.inf
        self._left_s = PATIENCE_S

    @contextmanager
    def waiting_for(self, size_bytes: int) -> Iterator[None]:
        """The newcomer reads during the block. Raises `ServiceError` if its turn has ended."""
        self.ends_s = time.monotonic() + self._left_s
        yield
        if (left_s := self.ends_s - time.monotonic()) <= 0:
            raise ServiceError(
                grpc.StatusCode.DEADLINE_EXCEEDED,
                "REPLICA_TOO_SLOW",
                f"the backup is read too slowly: the link must carry {MIN_BYTES_PER_S // 1024} KiB/s",
            )
        self._left_s = min(PATIENCE_S, left_s + size_bytes / MIN_BYTES_PER_S)
        self.ends_s = math.inf


class ReplicaAdmission:
    """Admits replicas at one replica."""

    def __init__(
        self, sources: BackupSources, issuer: Issuer, authenticator: CertificateAuthenticator
    ) -> None:
        self._authenticator = authenticator
        self._sources = sources
        self._replica = sources.replica
        self._issuer = issuer
        self._own_domain = sources.replica.config.controller.domain
        #: One at a time: each reads the whole log, and etcd takes one learner.
        self._turn: _Turn | None = None

    async def admit(
        self, request: join_pb2.JoinReplicaRequest, source: str
    ) -> AsyncGenerator[join_pb2.JoinReplicaResponse, None]:
        """Yields the backup. Raises `EnrollmentRejected`, `InvalidField`, `WrongState`, `ServiceError`, `LogError`."""
        replica, journal = self._replica, self._replica.journal()
        record, is_repeat = self._redeem(replica.state, request)
        newcomer, etcd = self._newcomer(request, record.spec.name), shared_etcd_of(replica)
        if self._turn is not None and time.monotonic() < self._turn.ends_s:
            raise _busy("another replica is joining")
        turn = self._turn = _Turn()
        try:
            files = {}
            if self._issuer.uses_pkcs11:
                key, message = (
                    self._issuer.authority().key,
                    ORIGIN_LABEL + request.recipient_public_key,
                )
                files[ORIGIN_PROOF] = await self._issuer.sign(sign_with_tls_key, key, message)
            await self._check_place(etcd, newcomer, is_repeat=is_repeat)
            # Registered first: a used token whose replica is not there has been deleted.
            await etcd.put(newcomer.id, newcomer.SerializeToString())
            await journal.submit(lambda proposal: self._use(proposal, request, newcomer, source))
            if isinstance(replica.log, ArchivedLog):
                # The store keeps what follows the backup, until the newcomer has archived it.
                await replica.log.note_archived(newcomer.id)
            files["keys.shared"] = await replica.keys.export(journal, self._issuer.authority())
            if replica.credentials is not None:
                files["keys.roots"] = replica.credentials.current.roots_pem
            if (bundle := self._authenticator.trust_bundle()) is not None:
                files[TRUST_BUNDLE] = bundle.SerializeToString()
            if newcomer.member_address:
                files[MEMBERSHIP] = await self._add_member(etcd, newcomer.member_address)
            backup = BackupMaker(self._sources, request.recipient_public_key, replica_files=files)
            await backup.begin()
            async with aclosing(backup.pieces()) as pieces:
                async for piece in pieces:
                    for offset in range(0, len(piece), DATA_BYTES):
                        data = piece[offset : offset + DATA_BYTES]
                        with turn.waiting_for(len(data)):
                            yield join_pb2.JoinReplicaResponse(data=data)
                        self._redeem(replica.state, request)  # It may be revoked by now.
        finally:
            if self._turn is turn:
                self._turn = None

    def _redeem(
        self, facts: Facts, request: join_pb2.JoinReplicaRequest
    ) -> tuple[tokens.Record, bool]:
        """Raises `EnrollmentRejected`. A repeat gets the present keys, so it ends with the token's life."""
        presented, now_ms = tokens.parse_token(request.token), wall_clock_ms()
        request_hash = hashlib.sha256(request.SerializeToString(deterministic=True)).digest()
        record = tokens.authenticate_token(facts, presented, self._own_domain, _KIND)
        record, is_repeat = tokens.redeem(record, presented, request_hash, now_ms)
        if not tokens.is_revocable(record, now_ms):
            tokens.check_active(record, presented, now_ms)
            raise tokens.used_up_error(record, presented)
        return record, is_repeat

    def _newcomer(self, request: join_pb2.JoinReplicaRequest, name: str) -> replica_pb2.Replica:
        """Raises `InvalidField`."""
        if not is_recipient(request.recipient_public_key):
            raise InvalidField("recipient_public_key", "is no X25519 key")
        if not is_host(request.host):
            raise InvalidField("host", "is no DNS name or IP address")
        ports = (request.port, request.enrollment_port, request.member_port)
        if len({port for port in ports if 0 < port < 65536}) < len(ports):
            raise InvalidField("port", "and the other ports must be valid, and differ")
        address, enrollment, member = (join_host_port(request.host, port) for port in ports)
        return replica_pb2.Replica(
            id=name,
            address=address,
            enrollment_address=enrollment,
            member_address=member if self._replica.config.log.member_address else "",
        )

    async def _check_place(
        self, etcd: EtcdReplicas, newcomer: replica_pb2.Replica, *, is_repeat: bool
    ) -> None:
        """Raises `EnrollmentRejected` if its name or an address is taken, and `ServiceError` if it must wait."""
        replicas = await ReplicaDirectory(self._replica).read()
        if is_repeat and newcomer.id not in replicas:
            raise EnrollmentRejected(
                "JOIN_TOKEN_USED", f"the token has admitted {newcomer.id}, which is deleted now"
            )
        members = await etcd.members() if newcomer.member_address else {}
        wanted = {newcomer.address, newcomer.member_address} - {""}
        for each in replicas.values():
            member = members.get(each.member_address)
            # A member that has started cannot begin again with an empty disk.
            is_live = each.id == self._replica.config.controller.replica or (member and member.name)
            if each == newcomer and not is_live:
                continue
            if each.id == newcomer.id or wanted & {each.address, each.member_address}:
                raise EnrollmentRejected(
                    "ENROLLMENT_NAME_TAKEN",
                    f"replica {each.id} at {each.address} has this id or address; if it is gone for good, run "
                    f"`souverixctl delete replica {each.id}`",
                )
            if member is not None and member.isLearner:
                raise _busy(f"replica {each.id} has not caught up yet; start it, or delete it")
        if len(replicas.keys() | {newcomer.id}) > MAX_REPLICAS:
            raise WrongState(f"a controller has at most {MAX_REPLICAS} replicas; delete one")

    def _use(
        self,
        proposal: Proposal,
        request: join_pb2.JoinReplicaRequest,
        newcomer: replica_pb2.Replica,
        source: str,
    ) -> None:
        """Drafts the use of the token. A repeat is audited, too: each time, the keys leave this host."""
        presented = tokens.parse_token(request.token)
        principal, (record, is_repeat) = f"token:{presented.id}", self._redeem(proposal, request)
        if not is_repeat:
            proposal.write(
                self._own_domain, presented.subject, JOIN_TOKEN, record, principal=principal
            )
        audit = audit_pb2.AuditRecord(
            principal=principal,
            action="replica.joined",
            resource=f"controllers/{self._replica.config.controller.id}",
            source=source,
            outcome=audit_pb2.AUDIT_OUTCOME_ALLOWED,
            details={"replica": newcomer.id, "address": newcomer.address},
        )
        write_audit(proposal, audit, domain=self._own_domain)

    async def _add_member(self, etcd: EtcdReplicas, address: str) -> bytes:
        """Returns the membership of the new member."""
        own = await asyncio.to_thread(read_membership, self._replica.config)
        assert own is not None  # noqa: S101 this replica's etcd runs by it
        await etcd.add_learner(address)
        peers = [each for each in await etcd.members() if each != address]
        return Membership(own.authority, peers).to_json()


def _busy(message: str) -> ServiceError:
    return ServiceError(
        grpc.StatusCode.RESOURCE_EXHAUSTED, "REPLICA_JOINING", message, retry_after_ms=RETRY_MS
    )
