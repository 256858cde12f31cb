"""Determines which signing key is valid for each part of an event stream.

A key becomes valid through a grant or a succession. A *grant* is written by an upstream controller, and covers one
domain and its descendants. A *succession* is a key rotation: a controller appoints its own next key and retires the old
key. After a revocation, later incarnations need a newly granted key.

Validity depends only on stream positions, never on time or on the order in which records arrive.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from federation.events.chain import Verifier, compute_key_id, seal_message
from federation.events.identifiers import LANES, Origin, StreamId
from federation.events.incarnations import is_valid_generation
from federation.rules.authority import AuthorityTable
from federation.rules.root_succession import RootChain
from souverix.internal.v1 import event_pb2, facts_pb2
from souverix.v1 import signing_key_pb2

#: Reasons for rejecting a seal.
OUT_OF_SCOPE = "OUT_OF_SCOPE"
KEY_UNKNOWN = "KEY_UNKNOWN"
KEY_NOT_VALID = "KEY_NOT_VALID"
KEY_SUPERSEDED = "KEY_SUPERSEDED"

_Key = tuple[str, str]


class Entitlement(NamedTuple):
    """A key's permission to sign streams in one domain and its descendants."""

    domain: str
    #: The first controller incarnation for which the key is valid.
    first_incarnation: str
    #: The last event signed with the previous key in each stream of that incarnation, or None for a granted key.
    ends: Mapping[StreamId, int] | None = None


class _Succession(NamedTuple):
    domain: str
    incarnation: str
    old_key_id: str
    ends: Mapping[StreamId, int]


class KeyRing:
    """The controllers' public keys and entitlements, derived from control records.

    Grants only add permissions, so their order does not matter. A domain may also grant a key that belongs to another
    domain's controller. That key then gains permissions in the granting domain's subtree and loses none elsewhere.
    """

    def __init__(
        self,
        verifier: Verifier,
        root_key: bytes,
        root_chain: Sequence[signing_key_pb2.RootSuccession] = (),
    ) -> None:
        self.verifier = verifier
        #: Verifies the genesis.
        self.roots = RootChain(verifier, root_key, root_chain)
        self._keys: dict[_Key, bytes] = {}
        #: Grants by key, then by domain and first incarnation.
        self._grants: dict[_Key, dict[tuple[str, str], facts_pb2.KeyGrant]] = {}
        self._domains: dict[str, frozenset[str]] = {}
        self._generations: dict[str, frozenset[str]] = {}
        #: Successions by their new key.
        self._successions: dict[_Key, dict[bytes, facts_pb2.KeySuccession]] = {}
        #: Successions by their old key.
        self._successions_by_old_key: dict[_Key, list[_Succession]] = {}
        #: controller -> (domain, highest revoked incarnation).
        self._revocations: dict[str, set[tuple[str, str]]] = {}
        #: Controllers whose keys are restricted by a succession, a revocation or a minimum incarnation.
        self._restricted_controllers: set[str] = set()
        self._entitlements: dict[_Key, tuple[Entitlement, ...]] = {}

    # Updates.

    def add_grant(self, grant: facts_pb2.KeyGrant) -> None:
        """Adds a granted key. Ignores the grant if its key_id does not match the key, or it is malformed."""
        if grant.key_id != compute_key_id(grant.public_key):
            return
        if grant.first_incarnation and not is_valid_generation(grant.first_incarnation):
            return
        controller = grant.controller
        key = (controller, grant.key_id)
        self._keys[key] = grant.public_key
        grants, scope = self._grants.setdefault(key, {}), (grant.domain, grant.first_incarnation)
        # Duplicate grants differ only in their endorsements. Pick one regardless of arrival order.
        grants[scope] = max(
            grant, grants.get(scope, grant), key=lambda candidate: candidate.endorsement.signature
        )
        self._domains[controller] = self.list_granted_domains(controller) | {grant.domain}
        if generation := grant.first_incarnation:
            self._generations[controller] = frozenset(
                (generation, *self.list_generations(controller))
            )
            self._restricted_controllers.add(controller)
        self._entitlements.clear()

    def add_successor(self, succession: facts_pb2.KeySuccession) -> None:
        """Adds the new key from a key rotation. Call `retire_old_key` to retire the old key."""
        if succession.key_id != compute_key_id(succession.public_key):
            return
        key = (succession.controller, succession.key_id)
        self._keys[key] = succession.public_key
        digest = succession.SerializeToString(deterministic=True)
        self._successions.setdefault(key, {})[digest] = succession
        self._restricted_controllers.add(succession.controller)
        self._entitlements.clear()

    def retire_old_key(self, succession: facts_pb2.KeySuccession) -> None:
        """Retires the old key of a key rotation."""
        key = (succession.controller, succession.old_key_id)
        entry = _parse_succession(succession)
        successions = self._successions_by_old_key.setdefault(key, [])
        if entry not in successions:
            successions.append(entry)
        self._restricted_controllers.add(succession.controller)

    def add_revocation(self, controller: str, domain: str, incarnation: str) -> None:
        """Records that a controller's streams in a subtree are revoked, up to and including `incarnation`."""
        self._revocations.setdefault(controller, set()).add((domain, incarnation))
        self._restricted_controllers.add(controller)

    # Queries.

    def grants(self) -> Iterator[facts_pb2.KeyGrant]:
        """Yields one grant for each combination of key, domain and first incarnation."""
        for grants_by_scope in self._grants.values():
            yield from (grants_by_scope[scope] for scope in sorted(grants_by_scope))

    def successions(self) -> Iterator[facts_pb2.KeySuccession]:
        """Yields all applied key successions."""
        for by_digest in self._successions.values():
            yield from by_digest.values()

    def find_domain(self, controller: str) -> str | None:
        """Returns the domain that a controller serves (the first by name, if several), or None without a grant."""
        return min(self.list_granted_domains(controller), default=None)

    def list_granted_domains(self, controller: str) -> frozenset[str]:
        """Returns the domains in which a controller was granted keys."""
        return self._domains.get(controller, frozenset())

    def list_generations(self, controller: str, after: str = "") -> list[str]:
        """Returns the sorted key generations that a controller was granted after its first, and above `after`."""
        generations = self._generations.get(controller, ())
        return sorted(generation for generation in generations if generation > after)

    def find_domains_of_key(self, controller: str, key_id: str) -> frozenset[str]:
        """Returns the domains in which a controller's key is authorized to sign."""
        return frozenset(
            entitlement.domain for entitlement in self.entitlements(controller, key_id)
        )

    def has_key(self, controller: str, key_id: str) -> bool:
        """Returns whether the key ring contains the controller's key."""
        return (controller, key_id) in self._keys

    def count_keys(self, controller: str) -> int:
        """Returns the number of known keys for a controller."""
        return sum(owner == controller for owner, _ in self._keys)

    def has_restrictions(self, controller: str) -> bool:
        """Returns whether a controller's keys are restricted, for example by a succession or a revocation."""
        return controller in self._restricted_controllers

    def is_retired(self, controller: str, key_id: str) -> bool:
        """Returns whether the controller has rotated away from this key."""
        return (controller, key_id) in self._successions_by_old_key

    def is_replaced(self, stream: StreamId, key_id: str, table: AuthorityTable) -> bool:
        """Returns whether the stream's writer has rotated away from this key in the stream's domain."""
        successions = self._successions_by_old_key.get((stream.origin.controller, key_id), ())
        return any(table.is_within(stream.domain, succession.domain) for succession in successions)

    def is_revoked(self, controller: str, domain: str, key_id: str, table: AuthorityTable) -> bool:
        """Returns whether the controller of `domain` was revoked after this key was introduced."""
        entitlements = self.entitlements(controller, key_id)
        first_incarnation = max(
            (
                entitlement.first_incarnation
                for entitlement in entitlements
                if entitlement.domain == domain
            ),
            default="",
        )
        return any(
            first_incarnation <= incarnation and table.is_within(domain, revoked_domain)
            for revoked_domain, incarnation in self._revocations.get(controller, ())
        )

    def unrevoked_keys(self, domain: str, table: AuthorityTable) -> Iterator[tuple[str, bytes]]:
        """Yields (controller ID, public key) for every current or former key of `domain` that is not revoked."""
        for (controller, key_id), public_key in self._keys.items():
            is_entitled = domain in self.find_domains_of_key(controller, key_id)
            if is_entitled and not self.is_revoked(controller, domain, key_id, table):
                yield controller, public_key

    def endorsement(
        self, controller: str, domain: str, key_id: str
    ) -> facts_pb2.KeyEndorsement | None:
        """Returns the signature that certifies a key for `domain`, or None. A controller's first key has none."""
        key = (controller, key_id)
        records: list[facts_pb2.KeyGrant | facts_pb2.KeySuccession]
        records = [*self._grants.get(key, {}).values(), *self._successions.get(key, {}).values()]
        for record in records:
            if record.domain == domain and record.HasField("endorsement"):
                return record.endorsement
        return None

    def public_key(self, controller: str, key_id: str) -> bytes | None:
        """Returns a controller's public key, or None if it is unknown."""
        return self._keys.get((controller, key_id))

    def entitlements(self, controller: str, key_id: str) -> tuple[Entitlement, ...]:
        """Returns the domains and stream ranges for which a key is authorized to sign."""
        key = (controller, key_id)
        cached = self._entitlements.get(key)
        if cached is None:
            cached = self._entitlements[key] = tuple(self._find_entitlements(key))
        return cached

    def check_entitlement(
        self,
        stream: StreamId,
        domain: str,
        first_sequence: int,
        last_sequence: int,
        key_id: str,
        table: AuthorityTable,
    ) -> str:
        """Checks that a known key may sign the events `first_sequence` to `last_sequence` of a stream.

        `domain` is the stream's domain, or its nearest ancestor if the domain is not in the tree yet. Returns a
        rejection reason, or an empty string if the key is valid for those events.
        """
        controller, incarnation = stream.origin
        entitlements = self.entitlements(controller, key_id)
        in_scope = [
            candidate for candidate in entitlements if table.is_within(domain, candidate.domain)
        ]
        if not in_scope:
            return OUT_OF_SCOPE
        if controller not in self._restricted_controllers:
            return ""
        if self._is_retired_before(stream, domain, last_sequence, key_id, table):
            return KEY_SUPERSEDED
        revocations = self._revocations.get(controller, ())
        for entitlement in in_scope:
            first_incarnation = entitlement.first_incarnation
            if first_incarnation > incarnation:
                continue
            previous_key_end = (
                entitlement.ends.get(stream, 0) if entitlement.ends is not None else 0
            )
            if first_incarnation == incarnation and first_sequence <= previous_key_end:
                continue
            if not any(
                first_incarnation <= revoked_incarnation < incarnation
                and table.is_within(entitlement.domain, revoked_domain)
                for revoked_domain, revoked_incarnation in revocations
            ):
                return ""
        return KEY_NOT_VALID

    def _is_retired_before(
        self, stream: StreamId, domain: str, sequence: int, key_id: str, table: AuthorityTable
    ) -> bool:
        """Returns whether the key was retired before event `sequence` of the stream."""
        controller, incarnation = stream.origin
        for succession in self._successions_by_old_key.get((controller, key_id), ()):
            if not table.is_within(domain, succession.domain):
                continue
            rotation_incarnation = succession.incarnation
            if incarnation > rotation_incarnation or (
                incarnation == rotation_incarnation and sequence > succession.ends.get(stream, 0)
            ):
                return True
        return False

    def is_seal_valid(self, stream: StreamId, seal: event_pb2.Seal) -> bool:
        """Returns whether the seal has a valid signature from a known key of the stream's writer."""
        key = self._keys.get((stream.origin.controller, seal.key_id))
        if key is None:
            return False
        message = seal_message(stream, seal.sequence, seal.chain_hash)
        return self.verifier.verify(key, message, seal.signature)

    def _find_entitlements(self, key: _Key) -> Iterator[Entitlement]:
        """Yields a key's signing permissions, including those inherited through rotations republished after a
        restore.
        """
        yield from self._iter_own_entitlements(key)
        pending_successions = list(self._successions.get(key, {}).values())
        seen = set()
        while pending_successions:
            succession = pending_successions.pop()
            old_key, domain = (succession.controller, succession.old_key_id), succession.domain
            if succession.restated and (old_key, domain) not in seen:
                seen.add((old_key, domain))
                yield from (
                    entitlement
                    for entitlement in self._iter_own_entitlements(old_key)
                    if entitlement.domain == domain
                )
                pending_successions += (
                    predecessor
                    for predecessor in self._successions.get(old_key, {}).values()
                    if predecessor.domain == domain
                )

    def _iter_own_entitlements(self, key: _Key) -> Iterator[Entitlement]:
        controller, _ = key
        for domain, incarnation in sorted(self._grants.get(key, ())):
            yield Entitlement(domain, incarnation)
        for succession in self._successions.get(key, {}).values():
            if not succession.restated and self._derives_from_grant(controller, succession):
                yield Entitlement(
                    succession.domain, succession.incarnation, _parse_succession(succession).ends
                )

    def _derives_from_grant(self, controller: str, succession: facts_pb2.KeySuccession) -> bool:
        """Returns whether the chain of key rotations leads back to a key that was granted in the same domain."""
        seen = {succession.old_key_id}
        pending_successions = [(succession.old_key_id, succession.incarnation)]
        while pending_successions:
            key_id, incarnation = pending_successions.pop()
            grants = self._grants.get((controller, key_id), ())
            if any(
                domain == succession.domain and first_incarnation <= incarnation
                for domain, first_incarnation in grants
            ):
                return True
            for predecessor in self._successions.get((controller, key_id), {}).values():
                if (
                    predecessor.domain == succession.domain
                    and predecessor.incarnation <= incarnation
                    and predecessor.old_key_id not in seen
                ):
                    seen.add(predecessor.old_key_id)
                    pending_successions.append((predecessor.old_key_id, predecessor.incarnation))
        return False


def index_stream_ends(
    controller: str, ends: Iterable[facts_pb2.StreamEnd]
) -> dict[StreamId, facts_pb2.StreamEnd]:
    """Indexes stream ends by stream ID, keeping the lowest of any duplicates and skipping unknown lanes."""
    ends_by_stream: dict[StreamId, facts_pb2.StreamEnd] = {}
    for end in ends:
        lane = LANES.get(end.lane)
        if lane is not None:
            stream = StreamId(end.domain, Origin(controller, end.incarnation), lane)
            existing_end = ends_by_stream.get(stream)
            if existing_end is None or end.last_sequence < existing_end.last_sequence:
                ends_by_stream[stream] = end
    return ends_by_stream


def _parse_succession(succession: facts_pb2.KeySuccession) -> _Succession:
    ends = index_stream_ends(succession.controller, succession.ends)
    return _Succession(
        succession.domain,
        succession.incarnation,
        succession.old_key_id,
        {stream: end.last_sequence for stream, end in ends.items()},
    )
