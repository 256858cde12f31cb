"""Admits a new replica by registering it in the replica directory and sending it a backup that includes all keys."""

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
from controller.features.backup.builder import BackupBuilder, BackupSources
from controller.fleet.audit.entries import write_audit
from controller.fleet.enrollment import tokens
from controller.fleet.enrollment.errors import EnrollmentRejected
from controller.fleet.skew.builds import FIRST_BUILD
from controller.fleet.state_view import StateView
from controller.pki.issuing import Issuer
from controller.replica.configured_log import read_membership
from controller.replica.data_levels import find_join_skew
from controller.replica.directory import ReplicaDirectory
from controller.replica.replica import Replica
from controller.scheduling.steady_clock import wall_clock_ms
from federation.errors import InvalidField, WrongState
from federation.events.aspects import JOIN_TOKEN
from federation.writes.proposal import Proposal
from souverix.agent.v1 import join_pb2
from souverix.dial.learned_addresses import MAX_REPLICAS
from souverix.dial.proxies import join_host_port
from souverix.formats.backup.keys import is_valid_recipient
from souverix.formats.backup.layout import MEMBERSHIP, ORIGIN_LABEL, ORIGIN_PROOF, TRUST_BUNDLE
from souverix.settings.addresses import is_host
from souverix.trust.keys import sign_with_tls_key
from souverix.v1 import audit_pb2, enrollment_pb2, replica_pb2

#: Maximum backup data per response, which must fit within the enrollment listener's message size limit.
DATA_BYTES = 60 * 1024

#: Retry delay for a replica that must wait for another replica to finish joining.
RETRY_MS = 2_000

#: Minimum download rate for a joining replica, and how many seconds it may fall behind that rate. A slower replica
#: would block others from joining.
MIN_BYTES_PER_S = 256 * 1024
MAX_LAG_S = 30.0

_KIND = enrollment_pb2.ENROLLMENT_KIND_REPLICA


def require_shared_etcd(replica: Replica) -> EtcdReplicas:
    """Returns the etcd cluster that the replicas share. Raises `WrongState` if the log store is not shareable."""
    etcd = ReplicaDirectory(replica).etcd
    if etcd is None or not is_shared(replica.config):
        raise WrongState(
            f"the log store of {replica.config.controller.id} supports only one replica; run "
            "`souverix-controller move-log` on its host first",
            domain=replica.config.controller.domain,
        )
    return etcd


class _JoinSlot:
    """A joining replica's exclusive slot, which expires if the replica downloads too slowly."""

    def __init__(self) -> None:
        #: Monotonic time after which another replica may take over the slot.
        self.deadline_s = math.inf
        self._remaining_s = MAX_LAG_S

    @contextmanager
    def time_send(self, size_bytes: int) -> Iterator[None]:
        """Times the sending of `size_bytes` to the replica. Raises `ServiceError` if the slot expires meanwhile."""
        self.deadline_s = time.monotonic() + self._remaining_s
        yield
        if (remaining_s := self.deadline_s - time.monotonic()) <= 0:
            raise ServiceError(
                grpc.StatusCode.DEADLINE_EXCEEDED,
                "REPLICA_TOO_SLOW",
                "the replica is downloading its initial data too slowly; at least "
                f"{MIN_BYTES_PER_S // 1024} KiB/s is required",
            )
        self._remaining_s = min(MAX_LAG_S, remaining_s + size_bytes / MIN_BYTES_PER_S)
        self.deadline_s = math.inf


class ReplicaJoinHandler:
    """Handles join requests from new replicas."""

    def __init__(self, sources: BackupSources, issuer: Issuer, authenticator: CertificateAuthenticator) -> None:
        self._authenticator = authenticator
        self._sources = sources
        self._replica = sources.replica
        self._issuer = issuer
        self._own_domain = sources.replica.config.controller.domain
        #: Only one replica joins at a time, because a join reads the entire log and etcd allows only one learner.
        self._slot: _JoinSlot | None = None

    async def admit(
        self, request: join_pb2.JoinReplicaRequest, source: str
    ) -> AsyncGenerator[join_pb2.JoinReplicaResponse]:
        """Registers a new replica and streams an encrypted backup to it.

        Raises:
            EnrollmentRejected: If the token is invalid, or the replica's ID or address is in use.
            InvalidField: If the request is malformed.
            WrongState: If the controller cannot have another replica.
            VersionSkew: If the replica is too old for the controller's data.
            ServiceError: If another replica is joining, or the download is too slow.
            LogError: If the log store fails.
        """
        replica, journal = self._replica, self._replica.journal()
        record, is_retry = self._redeem(replica.state, request)
        new_replica, etcd = self._build_entry(request, record.spec.name), require_shared_etcd(replica)
        build = request.build if request.HasField("build") else FIRST_BUILD
        if skew := await find_join_skew(replica, self._own_domain, self._own_domain, build):
            raise skew
        if self._slot is not None and time.monotonic() < self._slot.deadline_s:
            raise _busy_error("another replica is joining")
        slot = self._slot = _JoinSlot()
        try:
            files = {}
            if self._issuer.uses_pkcs11:
                key, message = self._issuer.current_ca().key, ORIGIN_LABEL + request.recipient_public_key
                files[ORIGIN_PROOF] = await self._issuer.sign(sign_with_tls_key, key, message)
            await self._check_can_join(etcd, new_replica, is_repeat=is_retry)
            # Register before redeeming the token, so that a used token without a registration implies that the replica
            # was deleted.
            await etcd.put(new_replica.id, new_replica.SerializeToString())
            await journal.submit(lambda proposal: self._record_join(proposal, request, new_replica, source))
            if isinstance(replica.log, ArchivedLog):
                # Make the store retain the commits after the backup until the new replica has archived them.
                await replica.log.publish_archived_offset(new_replica.id)
            files["keys.shared"] = await replica.keys.export(journal, self._issuer.current_ca())
            if replica.credentials is not None:
                files["keys.roots"] = replica.credentials.current.roots_pem
            if (bundle := self._authenticator.trust_bundle()) is not None:
                files[TRUST_BUNDLE] = bundle.SerializeToString()
            if new_replica.member_address:
                files[MEMBERSHIP] = await self._add_member(etcd, new_replica.member_address)
            backup = BackupBuilder(self._sources, request.recipient_public_key, replica_files=files)
            await backup.prepare()
            async with aclosing(backup.chunks()) as chunks:
                async for chunk in chunks:
                    for offset in range(0, len(chunk), DATA_BYTES):
                        data = chunk[offset : offset + DATA_BYTES]
                        with slot.time_send(len(data)):
                            yield join_pb2.JoinReplicaResponse(data=data)
                        self._redeem(replica.state, request)  # Stop if the token has been revoked.
        finally:
            if self._slot is slot:
                self._slot = None

    def _redeem(self, state_view: StateView, request: join_pb2.JoinReplicaRequest) -> tuple[tokens.Record, bool]:
        """Validates the token, and returns its updated record and whether the request is a retry.

        A retry receives the current keys, so it is allowed only until the token expires. Raises `EnrollmentRejected` if
        the token cannot be used.
        """
        token, now_ms = tokens.parse_token(request.token), wall_clock_ms()
        request_hash = hashlib.sha256(request.SerializeToString(deterministic=True)).digest()
        record = tokens.authenticate_token(state_view, token, self._own_domain, _KIND)
        record, is_retry = tokens.redeem(record, token, request_hash, now_ms)
        if not tokens.is_revocable(record, now_ms):
            tokens.check_active(record, token, now_ms)
            raise tokens.used_up_error(record, token)
        return record, is_retry

    def _build_entry(self, request: join_pb2.JoinReplicaRequest, name: str) -> replica_pb2.Replica:
        """Builds the directory entry for a joining replica. Raises `InvalidField` if the request is invalid."""
        if not is_valid_recipient(request.recipient_public_key):
            raise InvalidField("recipient_public_key", "must be an X25519 public key")
        if not is_host(request.host):
            raise InvalidField("host", "must be a DNS name or an IP address")
        ports = (request.port, request.enrollment_port, request.member_port)
        if len({port for port in ports if 0 < port < 65536}) < len(ports):
            raise InvalidField(
                "port", "must be from 1 to 65535, as must enrollment_port and member_port, and all three must differ"
            )
        address, enrollment_address, member_address = (join_host_port(request.host, port) for port in ports)
        return replica_pb2.Replica(
            id=name,
            address=address,
            enrollment_address=enrollment_address,
            member_address=member_address if self._replica.config.log.member_address else "",
        )

    async def _check_can_join(self, etcd: EtcdReplicas, new_replica: replica_pb2.Replica, *, is_repeat: bool) -> None:
        """Raises `EnrollmentRejected` if the replica's ID or address is in use, or `ServiceError` if it must wait."""
        replicas = await ReplicaDirectory(self._replica).read()
        if is_repeat and new_replica.id not in replicas:
            raise EnrollmentRejected(
                "JOIN_TOKEN_USED",
                f"the token was already used by replica {new_replica.id}, which has since been deleted",
            )
        members = await etcd.members() if new_replica.member_address else {}
        new_addresses = {new_replica.address, new_replica.member_address} - {""}
        for other_replica in replicas.values():
            member = members.get(other_replica.member_address)
            # An etcd member that has already started cannot rejoin with an empty data directory.
            is_live = other_replica.id == self._replica.config.controller.replica or (member and member.name)
            if other_replica == new_replica and not is_live:
                continue
            if other_replica.id == new_replica.id or new_addresses & {
                other_replica.address,
                other_replica.member_address,
            }:
                raise EnrollmentRejected(
                    "ENROLLMENT_NAME_TAKEN",
                    f"replica {other_replica.id} at {other_replica.address} already uses this ID or address; if it is "
                    f"permanently gone, run `souverixctl delete replica {other_replica.id}`",
                )
            if member is not None and member.isLearner:
                raise _busy_error(f"replica {other_replica.id} has not caught up yet; start it, or delete it")
        if len(replicas.keys() | {new_replica.id}) > MAX_REPLICAS:
            raise WrongState(f"a controller can have at most {MAX_REPLICAS} replicas; delete a replica first")

    def _record_join(
        self, proposal: Proposal, request: join_pb2.JoinReplicaRequest, new_replica: replica_pb2.Replica, source: str
    ) -> None:
        """Marks the token as used and audits the join. Retries are audited too, because they export the keys again."""
        token = tokens.parse_token(request.token)
        principal, (record, is_retry) = f"token:{token.id}", self._redeem(proposal, request)
        if not is_retry:
            proposal.write(self._own_domain, token.subject, JOIN_TOKEN, record, principal=principal)
        audit = audit_pb2.AuditRecord(
            principal=principal,
            action="replica.joined",
            resource=f"controllers/{self._replica.config.controller.id}",
            source=source,
            outcome=audit_pb2.AUDIT_OUTCOME_ALLOWED,
            details={"replica": new_replica.id, "address": new_replica.address},
        )
        write_audit(proposal, audit, domain=self._own_domain)

    async def _add_member(self, etcd: EtcdReplicas, address: str) -> bytes:
        """Adds an etcd learner at `address`, and returns the contents of its membership file."""
        membership = await asyncio.to_thread(read_membership, self._replica.config)
        assert membership is not None  # noqa: S101 required to run this replica's etcd
        await etcd.add_learner(address)
        peers = [peer for peer in await etcd.members() if peer != address]
        return Membership(membership.authority, peers).to_json()


def _busy_error(message: str) -> ServiceError:
    return ServiceError(grpc.StatusCode.RESOURCE_EXHAUSTED, "REPLICA_JOINING", message, retry_after_ms=RETRY_MS)
