"""Finds those who have not followed a rotation, among this controller, its nodes and relays, and its people."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable, Iterator
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

from controller.auth.client_identity import CertificateAuthenticator
from controller.features.rotation.people import People
from controller.features.rotation.phases import outgoing
from controller.fleet.commands.targets import delivered_domains
from controller.fleet.enrollment import enrollments
from controller.fleet.facts import exists, find_node_home, subject_domains
from controller.fleet.trust import DomainTrust
from controller.nodelink.agent_keys import is_bound_to_certificate, is_pinned_before
from controller.nodelink.links import Links
from controller.pki.issuing import Issuer
from controller.replica.replica import Replica
from controller.scheduling.steady_clock import utc_now
from federation.events.aspects import ENROLLMENT, TRUST_CHAIN
from souverix.internal.v1.facts_pb2 import TrustChain
from souverix.trust.certificates import issuer_among, key_hash_of, parse_der
from souverix.trust.succession import certificate_id, held_by
from souverix.v1 import rotation_pb2
from souverix.v1.rotation_pb2 import STRAGGLER_STATE_MANUAL as MANUAL
from souverix.v1.rotation_pb2 import STRAGGLER_STATE_OFFLINE as OFFLINE
from souverix.v1.rotation_pb2 import STRAGGLER_STATE_WAITING as WAITING
from souverix.v1.rotation_pb2 import Straggler, Stragglers, StragglerState
from souverix.v1.trust_pb2 import InstalledTrust

#: Most stragglers that one controller names in its report.
MAX_LISTED = 32

#: Nodes that are looked at without a pause: a few milliseconds.
NODES_AT_ONCE = 100


@dataclass(frozen=True)
class Demand:
    """What the present phase of a running rotation demands of the holder of a certificate."""

    trust: DomainTrust

    @cached_property
    def is_preparing(self) -> bool:
        """Whether nobody uses the new authority or root yet."""
        return self.trust.rotation.phase == rotation_pb2.ROTATION_PHASE_PREPARING

    @cached_property
    def is_theft(self) -> bool:
        """Whether the old key was stolen."""
        return self.trust.rotation.HasField("compromise_time")

    @cached_property
    def outgoing_keys(self) -> frozenset[bytes]:
        """The hashes of the keys whose certificates must be replaced."""
        if self.is_preparing:
            return frozenset()
        return frozenset((*map(key_hash_of, outgoing(self.trust)), *self.trust.withdrawn))

    def is_refused(self, issuer_key: bytes) -> bool:
        """Tells whether a holder is locked out already, so that a step need not wait for it."""
        return self.is_theft or issuer_key in self.trust.withdrawn

    def stolen_ms(self, issuer_key: bytes) -> int | None:
        """Returns the time before which a holder's key must have been pinned; None if any time will do."""
        withdrawn = self.trust.withdrawn
        if issuer_key in withdrawn:
            return withdrawn[issuer_key].first_theft_ms(withdrawn.values())
        return self.trust.rotation.compromise_time.ToMilliseconds() if self.is_theft else None

    @cached_property
    def authority(self) -> bytes:
        """The id of the domain's authority that is in use."""
        return certificate_id(self.trust.certificates[0])

    @cached_property
    def _root(self) -> bytes:
        """The id of the root that must be trusted; empty if the root is not replaced."""
        trust = self.trust
        root = issuer_among(trust.certificates[-1 if self.is_preparing else 0], trust.roots)
        return certificate_id(root) if root and trust.rotation.replaces_root else b""

    def lacks(self, issuer_key: bytes, held: InstalledTrust | None) -> str:
        """Returns what a holder lacks; empty if nothing. `held` is None if it has not told what it has."""
        if issuer_key in self.outgoing_keys:
            is_gone = issuer_key in self.trust.withdrawn
            return f"has a certificate of {'a withdrawn authority' if is_gone else 'the authority that goes'}"
        if not self._root:
            return ""
        if held is None:
            return "is not known to trust the root"
        if self._root not in held.roots:
            return "does not trust the root yet"
        if not self.is_preparing and held.authorities and self.authority not in held.authorities:
            return "presents a chain to the root that goes"
        return ""


class _Found(NamedTuple):
    straggler: Straggler
    #: Hash of the key that has issued its certificate; empty if that is not known.
    issuer_key: bytes = b""


class StragglerSearch:
    """The search of one leader. `issuer` is None if the controller holds no authority."""

    def __init__(
        self,
        replica: Replica,
        authenticator: CertificateAuthenticator,
        issuer: Issuer | None,
        links: Links,
        people: People,
    ) -> None:
        self._replica = replica
        self._state = replica.state
        self._domain = replica.config.controller.domain
        self._credentials = authenticator.credentials
        self._issuer = issuer
        self._links = links
        self.people = people

    async def find(self, trust: DomainTrust, *, lacks_key: bool) -> Stragglers:
        """Returns who has not followed the running rotation of the own domain, or of one above.

        `lacks_key` tells that this controller does not have the key of its new authority.
        """
        demand = Demand(trust)
        controller = list(self._controller(demand, lacks_key))
        found = [*self._people(demand), *[each async for each in self._machines(demand)]]
        others = [each.straggler for each in found]
        counted = [each.straggler for each in found if not demand.is_refused(each.issuer_key)]
        offline_count = sum(each.state == OFFLINE for each in counted)
        others.sort(key=lambda each: each.state != MANUAL)
        return Stragglers(
            listed=[*controller, *others][:MAX_LISTED],
            count=len(controller) + len(others),
            blocking_count=len(controller) + len(counted) - offline_count,
            offline_count=offline_count,
        )

    def _controller(self, demand: Demand, lacks_key: bool) -> Iterator[Straggler]:
        config, own = self._replica.config, self._credentials.current
        issuer_key, held = key_hash_of(own.authorities[0]), held_by(own)
        state, reason = WAITING, demand.lacks(issuer_key, held)
        renews = self._issuer is not None and not (config.tls and config.tls.certificate)
        if lacks_key:
            state, reason = MANUAL, "does not have the key of its new authority; roll back"
        elif issuer_key in demand.outgoing_keys and not renews:
            state, reason = (
                MANUAL,
                f"{reason}; issue each replica another: souverixctl pki issue --replace",
            )
        elif not (reason or demand.is_preparing or demand.authority in held.authorities):
            reason = f"its authority is not signed by the one of {demand.trust.fact.domain} yet"
        if reason:
            yield _straggler(self._domain, f"controller:{config.controller.id}", state, reason)

    def _people(self, demand: Demand) -> Iterator[_Found]:
        for name, person in self.people.valid():
            held = person.held if person.HasField("held") else None
            if reason := demand.lacks(person.issuer_key, held):
                is_refused = demand.is_refused(person.issuer_key)
                cure = "needs a new certificate" if is_refused else "runs `souverixctl auth renew`"
                straggler = _straggler(self._domain, name, MANUAL, f"{reason}; {cure}")
                yield _Found(straggler, person.issuer_key)
        has_tokens = self._replica.config.listen.user_address
        if has_tokens and demand.is_preparing and demand.trust.rotation.replaces_root:
            reason = "those who call with a token need the new root in their file `ca`, by hand"
            yield _Found(_straggler(self._domain, "listen.user_address", MANUAL, reason))

    async def _machines(self, demand: Demand) -> AsyncIterator[_Found]:
        if demand.is_preparing and not demand.trust.rotation.replaces_root:
            return
        state = self._state
        for domain in sorted(delivered_domains(state.authority, state.controller)):
            async for subject in _with_pauses(sorted(state.subjects_of(domain, "nodes"))):
                chain = TRUST_CHAIN.read(state, domain, subject)
                if chain is not None and (found := self._node(demand, domain, subject, chain)):
                    yield _Found(found, chain.issuer_key)
        enrolled = sorted(state.subjects_of(self._domain, enrollments.COLLECTION))
        async for subject in _with_pauses(enrolled if demand.outgoing_keys else ()):
            record = ENROLLMENT.read(state, self._domain, subject) or enrollments.Record()
            node = record.tpm.node or subject.partition("/")[2]
            if self._is_stranded(demand, node, record.certificate):
                reason = (
                    "has never connected, so it has no pinned key; start it, or enroll it again"
                )
                yield _Found(_straggler(self._domain, f"node:{node}", MANUAL, reason))

    def _node(
        self, demand: Demand, domain: str, subject: str, chain: TrustChain
    ) -> Straggler | None:
        state, node = self._state, subject.removeprefix("nodes/")
        held = chain.held if chain.HasField("held") else None
        reason = demand.lacks(chain.issuer_key, held)
        if not reason:
            return None
        home = find_node_home(state, subject)
        if not (
            home is not None
            and home.domain == domain
            and exists(state, domain, subject)
            and is_bound_to_certificate(state, self._replica.revocations, domain, node)
        ):
            return None  # It has moved, or is deleted or revoked.
        how, cure = self._cure(demand, domain, node, chain)
        return _straggler(domain, f"node:{node}", how, f"{reason}; {cure}")

    def _cure(
        self, demand: Demand, domain: str, node: str, chain: TrustChain
    ) -> tuple[StragglerState, str]:
        rotation, is_linked = demand.trust.rotation, self._links.get(node) is not None
        if not chain.HasField("held"):
            return MANUAL, "its agent does not manage its certificate: replace the files by hand"
        if demand.is_theft and rotation.replaces_root:
            return MANUAL, "after the switch, run `souverix-node recover --root-fingerprint` there"
        if self._issuer is None and not rotation.replaces_root:
            return MANUAL, "issue it another: souverixctl pki issue --replace"
        stolen_ms = demand.stolen_ms(chain.issuer_key)
        if stolen_ms is not None and not is_pinned_before(self._state, domain, node, stolen_ms):
            return MANUAL, "its key was pinned after the theft: enroll it again"
        if is_linked:
            return WAITING, "it is connected"
        if not self._replica.config.listen.enrollment_address:
            return MANUAL, "it is offline, and cannot catch up without listen.enrollment_address"
        return OFFLINE, "it catches up when it is back"

    def _is_stranded(self, demand: Demand, node: str, der: bytes) -> bool:
        """Tells whether a machine was enrolled by an authority that goes, and has never connected."""
        state, subject = self._state, f"nodes/{node}"
        if any(TRUST_CHAIN.read(state, each, subject) for each in subject_domains(state, subject)):
            return False
        if not der or self._issuer is None:
            return False
        certificate = parse_der(der)
        issuer = issuer_among(certificate, demand.trust.certificates)
        can_return = utc_now() < certificate.not_valid_after_utc + self._issuer.recovery
        return can_return and issuer is not None and key_hash_of(issuer) in demand.outgoing_keys


def _straggler(domain: str, principal: str, state: StragglerState, reason: str) -> Straggler:
    return Straggler(domain=domain, principal=principal, state=state, reason=reason)


async def _with_pauses(subjects: Iterable[str]) -> AsyncIterator[str]:
    for count, subject in enumerate(subjects, 1):
        yield subject
        if count % NODES_AT_ONCE == 0:
            await asyncio.sleep(0)
