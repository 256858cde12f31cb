"""Finds stragglers: the nodes, relays and users, or this controller itself, that are not ready for a rotation step."""

import asyncio
from collections.abc import AsyncIterator, Iterable, Iterator
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

from controller.auth.client_identity import CertificateAuthenticator
from controller.features.rotation.phases import outgoing_certificates
from controller.features.rotation.users import UserTracker
from controller.fleet.commands.targets import delivered_domains
from controller.fleet.enrollment import enrollments
from controller.fleet.state_view import exists, find_node_placement, get_subject_domains
from controller.fleet.trust import DomainTrust
from controller.nodelink.agent_keys import is_bound_to_certificate, is_pinned_before
from controller.nodelink.links import Links
from controller.pki.issuing import Issuer
from controller.replica.replica import Replica
from controller.scheduling.steady_clock import utc_now
from federation.events.aspects import ENROLLMENT, TRUST_CHAIN
from souverix.internal.v1.records_pb2 import TrustChain
from souverix.trust.certificates import compute_certificate_key_hash, find_issuer, parse_der
from souverix.trust.root_ca_rotation import get_certificate_id, summarize_installed_trust
from souverix.v1 import rotation_pb2
from souverix.v1.rotation_pb2 import STRAGGLER_STATE_MANUAL as MANUAL
from souverix.v1.rotation_pb2 import STRAGGLER_STATE_OFFLINE as OFFLINE
from souverix.v1.rotation_pb2 import STRAGGLER_STATE_WAITING as WAITING
from souverix.v1.rotation_pb2 import Straggler, Stragglers, StragglerState
from souverix.v1.trust_pb2 import InstalledTrust

#: Maximum number of stragglers listed in a controller's report.
MAX_LISTED = 32

#: Number of nodes checked before yielding to the event loop (a few milliseconds of work).
NODES_PER_SLICE = 100


@dataclass(frozen=True)
class PhaseRequirements:
    """The requirements that the current rotation phase places on certificate holders."""

    trust: DomainTrust

    @cached_property
    def is_preparing(self) -> bool:
        """Whether the new CA or root is still being distributed and is not in use yet."""
        return self.trust.rotation.phase == rotation_pb2.ROTATION_PHASE_PREPARING

    @cached_property
    def is_compromised(self) -> bool:
        """Whether the old key was compromised."""
        return self.trust.rotation.HasField("compromise_time")

    @cached_property
    def outgoing_keys(self) -> frozenset[bytes]:
        """Hashes of the CA keys whose issued certificates must be replaced."""
        if self.is_preparing:
            return frozenset()
        return frozenset((*map(compute_certificate_key_hash, outgoing_certificates(self.trust)), *self.trust.withdrawn))

    def is_locked_out(self, issuer_key: bytes) -> bool:
        """Returns whether certificates from `issuer_key` are already rejected, and so cannot delay the rotation."""
        return self.is_compromised or issuer_key in self.trust.withdrawn

    def compromise_time_ms(self, issuer_key: bytes) -> int | None:
        """Returns when the issuing CA was compromised, or None if it was not.

        Agent keys that were pinned after that time cannot be trusted.
        """
        withdrawn = self.trust.withdrawn
        if issuer_key in withdrawn:
            return withdrawn[issuer_key].get_earliest_compromise_ms(withdrawn.values())
        return self.trust.rotation.compromise_time.ToMilliseconds() if self.is_compromised else None

    @cached_property
    def active_ca_id(self) -> bytes:
        """The certificate ID of the domain's active CA."""
        return get_certificate_id(self.trust.certificates[0])

    @cached_property
    def _required_root_id(self) -> bytes:
        """The certificate ID of the root that must be trusted, or empty if the root is not being rotated."""
        trust = self.trust
        root = find_issuer(trust.certificates[-1 if self.is_preparing else 0], trust.roots)
        return get_certificate_id(root) if root and trust.rotation.replaces_root else b""

    def find_unmet(self, issuer_key: bytes, installed_trust: InstalledTrust | None) -> str:
        """Describes the first requirement that a certificate holder does not meet, or returns an empty string.

        `installed_trust` is None if the holder has not reported its installed roots and CAs.
        """
        if issuer_key in self.outgoing_keys:
            is_withdrawn = issuer_key in self.trust.withdrawn
            return f"has a certificate from {'a withdrawn CA' if is_withdrawn else 'the outgoing CA'}"
        if not self._required_root_id:
            return ""
        if installed_trust is None:
            return "has not reported which roots it trusts"
        if self._required_root_id not in installed_trust.roots:
            return "does not trust the required root yet"
        if (
            not self.is_preparing
            and installed_trust.authorities
            and self.active_ca_id not in installed_trust.authorities
        ):
            return "still presents a certificate chain to the outgoing root"
        return ""


class _StragglerEntry(NamedTuple):
    straggler: Straggler
    #: Hash of the CA key that issued the straggler's certificate, or empty if unknown.
    issuer_key: bytes = b""


class StragglerSearch:
    """Finds this controller's rotation stragglers. `issuer` is None if the controller has no CA."""

    def __init__(
        self,
        replica: Replica,
        authenticator: CertificateAuthenticator,
        issuer: Issuer | None,
        links: Links,
        users: UserTracker,
    ) -> None:
        self._replica = replica
        self._state = replica.state
        self._domain = replica.config.controller.domain
        self._credentials = authenticator.credentials
        self._issuer = issuer
        self._links = links
        self.users = users

    async def find(self, trust: DomainTrust, *, is_key_missing: bool) -> Stragglers:
        """Returns the stragglers for an active rotation of the local domain or an ancestor.

        `is_key_missing` is true if this controller does not have the private key of its new CA.
        """
        requirements = PhaseRequirements(trust)
        own_stragglers = list(self._check_controller(requirements, is_key_missing))
        entries = [*self._check_users(requirements), *[entry async for entry in self._check_nodes(requirements)]]
        clients = [entry.straggler for entry in entries]
        awaited_clients = [entry.straggler for entry in entries if not requirements.is_locked_out(entry.issuer_key)]
        offline_count = sum(straggler.state == OFFLINE for straggler in awaited_clients)
        clients.sort(key=lambda straggler: straggler.state != MANUAL)
        return Stragglers(
            listed=[*own_stragglers, *clients][:MAX_LISTED],
            count=len(own_stragglers) + len(clients),
            blocking_count=len(own_stragglers) + len(awaited_clients) - offline_count,
            offline_count=offline_count,
        )

    def _check_controller(self, requirements: PhaseRequirements, is_key_missing: bool) -> Iterator[Straggler]:
        """Yields this controller if it is not ready for the next rotation step."""
        config, credentials = self._replica.config, self._credentials.current
        issuer_key, installed_trust = (
            compute_certificate_key_hash(credentials.ca_chain[0]),
            summarize_installed_trust(credentials),
        )
        state, reason = WAITING, requirements.find_unmet(issuer_key, installed_trust)
        renews_automatically = self._issuer is not None and not (config.tls and config.tls.is_renewed_externally)
        if is_key_missing:
            state, reason = MANUAL, "does not have the key of its new CA; roll back the rotation"
        elif issuer_key in requirements.outgoing_keys and not renews_automatically:
            state, reason = (
                MANUAL,
                f"{reason}; issue a new certificate for each replica: souverixctl pki issue --replace",
            )
        elif not (reason or requirements.is_preparing or requirements.active_ca_id in installed_trust.authorities):
            reason = f"its certificate chain does not include the active CA of {requirements.trust.record.domain} yet"
        if reason:
            yield _straggler(self._domain, f"controller:{config.controller.id}", state, reason)

    def _check_users(self, requirements: PhaseRequirements) -> Iterator[_StragglerEntry]:
        """Yields the users that are not ready for the next rotation step."""
        for name, user in self.users.iter_active_users():
            installed_trust = user.held if user.HasField("held") else None
            if reason := requirements.find_unmet(user.issuer_key, installed_trust):
                is_locked_out = requirements.is_locked_out(user.issuer_key)
                remedy = "needs a new certificate" if is_locked_out else "must run `souverixctl auth renew`"
                straggler = _straggler(self._domain, name, MANUAL, f"{reason}; {remedy}")
                yield _StragglerEntry(straggler, user.issuer_key)
        accepts_tokens = self._replica.config.listen.user_address
        if accepts_tokens and requirements.is_preparing and requirements.trust.rotation.replaces_root:
            reason = "users who authenticate with OIDC tokens must manually add the new root to their `ca` file"
            yield _StragglerEntry(_straggler(self._domain, "listen.user_address", MANUAL, reason))

    async def _check_nodes(self, requirements: PhaseRequirements) -> AsyncIterator[_StragglerEntry]:
        """Yields the nodes that are not ready for the next rotation step."""
        if requirements.is_preparing and not requirements.trust.rotation.replaces_root:
            return
        state = self._state
        for domain in sorted(delivered_domains(state.authority, state.controller)):
            async for subject in _iterate_cooperatively(sorted(state.iter_subjects(domain, "nodes"))):
                chain = TRUST_CHAIN.read(state, domain, subject)
                if chain is not None and (straggler := self._check_node(requirements, domain, subject, chain)):
                    yield _StragglerEntry(straggler, chain.issuer_key)
        enrollment_subjects = sorted(state.iter_subjects(self._domain, enrollments.COLLECTION))
        async for subject in _iterate_cooperatively(enrollment_subjects if requirements.outgoing_keys else ()):
            record = ENROLLMENT.read(state, self._domain, subject) or enrollments.Record()
            node = record.tpm.node or subject.partition("/")[2]
            if self._is_stranded(requirements, node, record.certificate):
                reason = "has never connected, so it has no pinned key; start the agent, or re-enroll the node"
                yield _StragglerEntry(_straggler(self._domain, f"node:{node}", MANUAL, reason))

    def _check_node(
        self, requirements: PhaseRequirements, domain: str, subject: str, chain: TrustChain
    ) -> Straggler | None:
        """Returns why a node is not ready for the next rotation step, or None if it is ready or no longer active."""
        state, node = self._state, subject.removeprefix("nodes/")
        installed_trust = chain.held if chain.HasField("held") else None
        reason = requirements.find_unmet(chain.issuer_key, installed_trust)
        if not reason:
            return None
        placement = find_node_placement(state, subject)
        if not (
            placement is not None
            and placement.domain == domain
            and exists(state, domain, subject)
            and is_bound_to_certificate(state, self._replica.revocations, domain, node)
        ):
            return None  # The node has been moved, deleted or revoked.
        straggler_state, remedy = self._choose_remedy(requirements, domain, node, chain)
        return _straggler(domain, f"node:{node}", straggler_state, f"{reason}; {remedy}")

    def _choose_remedy(
        self, requirements: PhaseRequirements, domain: str, node: str, chain: TrustChain
    ) -> tuple[StragglerState, str]:
        """Returns whether a lagging node will catch up automatically, and the advice to show to the operator."""
        rotation, is_connected = requirements.trust.rotation, self._links.get(node) is not None
        if not chain.HasField("held"):
            return MANUAL, "the agent does not manage its certificate; replace the certificate files manually"
        if requirements.is_compromised and rotation.replaces_root:
            return MANUAL, "after the switch, run `souverix-node recover --root-fingerprint` on the node"
        if self._issuer is None and not rotation.replaces_root:
            return MANUAL, "issue a new certificate: souverixctl pki issue --replace"
        compromised_ms = requirements.compromise_time_ms(chain.issuer_key)
        if compromised_ms is not None and not is_pinned_before(self._state, domain, node, compromised_ms):
            return MANUAL, "its key was pinned after the compromise, so the node must be re-enrolled"
        if is_connected:
            return WAITING, "the node is connected and will update automatically"
        if not self._replica.config.listen.enrollment_address:
            return MANUAL, "the node is offline and cannot catch up unless listen.enrollment_address is set"
        return OFFLINE, "the node will catch up when it reconnects"

    def _is_stranded(self, requirements: PhaseRequirements, node: str, der: bytes) -> bool:
        """Returns whether a node has a certificate from an outgoing CA and has never connected."""
        state, subject = self._state, f"nodes/{node}"
        if any(TRUST_CHAIN.read(state, domain, subject) for domain in get_subject_domains(state, subject)):
            return False
        if not der or self._issuer is None:
            return False
        certificate = parse_der(der)
        issuer = find_issuer(certificate, requirements.trust.certificates)
        is_recoverable = utc_now() < certificate.not_valid_after_utc + self._issuer.recovery_window
        return (
            is_recoverable and issuer is not None and compute_certificate_key_hash(issuer) in requirements.outgoing_keys
        )


def _straggler(domain: str, principal: str, state: StragglerState, reason: str) -> Straggler:
    return Straggler(domain=domain, principal=principal, state=state, reason=reason)


async def _iterate_cooperatively(subjects: Iterable[str]) -> AsyncIterator[str]:
    for count, subject in enumerate(subjects, 1):
        yield subject
        if count % NODES_PER_SLICE == 0:
            await asyncio.sleep(0)
