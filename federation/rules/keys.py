"""Determines which signing key is valid for each part of an event stream.

A key becomes valid only through a *grant*, which an upstream controller writes, and which covers one domain and its
descendants. After a planned change, a *retirement* limits the old key to the events that it has signed. After a
revocation, later incarnations need a newly granted key.

Validity depends only on stream positions, never on time or on the order in which records arrive.
"""

import hashlib
from collections.abc import Iterable, Iterator, Sequence
from copy import copy
from typing import NamedTuple

from federation.events.chain import Verifier, compute_key_id, signature_message
from federation.events.identifiers import LANES, Origin, StreamId
from federation.events.incarnations import FIRST_INCARNATION, get_generation, is_reachable, is_valid_generation
from federation.rules.authority import AuthorityTable
from federation.rules.root_key_rotation import RootChain
from souverix.internal.v1 import event_pb2, records_pb2
from souverix.v1 import signing_key_pb2

#: Reasons for rejecting a signature.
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


class _Retirement(NamedTuple):
    time_ms: int
    #: The last event that the key may sign, by stream digest.
    ends: dict[bytes, int]
    #: The same, separately for each incarnation in which the key was retired.
    incarnations: dict[str, dict[bytes, int]]


class KeyRing:
    """The controllers' public keys and entitlements, derived from control records.

    Grants only add permissions, so their order does not matter. A domain may also grant a key that belongs to another
    domain's controller. That key then gains permissions in the granting domain's subtree and loses none elsewhere.
    """

    def __init__(
        self, verifier: Verifier, root_key: bytes, root_chain: Sequence[signing_key_pb2.RootKeyRotation] = ()
    ) -> None:
        self.verifier = verifier
        #: Verifies the genesis.
        self.roots = RootChain(verifier, root_key, root_chain)
        self._keys: dict[_Key, bytes] = {}
        #: Grants by key, then by domain and first incarnation.
        self._grants: dict[_Key, dict[tuple[str, str], records_pb2.KeyGrant]] = {}
        self._domains: dict[str, frozenset[str]] = {}
        self._generations: dict[str, frozenset[str]] = {}
        #: Retirements by key, then by the domain that the controller serves.
        self._retirements: dict[_Key, dict[str, _Retirement]] = {}
        #: How often a further retirement has raised a final position, which makes rejected events valid.
        self.raised_end_count = 0
        #: controller -> (domain, highest revoked incarnation).
        self._revocations: dict[str, set[tuple[str, str]]] = {}
        #: Controllers whose keys are restricted by a retirement, a revocation or a minimum incarnation.
        self._restricted_controllers: set[str] = set()
        self._entitlements: dict[_Key, tuple[Entitlement, ...]] = {}

    # Updates.

    def add_grant(self, grant: records_pb2.KeyGrant) -> None:
        """Adds a granted key. Ignores the grant if its key_id does not match the key, or it is malformed."""
        if grant.key_id != compute_key_id(grant.public_key):
            return
        if grant.first_incarnation and not is_valid_generation(grant.first_incarnation):
            return
        controller = grant.controller
        key = (controller, grant.key_id)
        self._keys[key] = grant.public_key
        grants, scope = self._grants.setdefault(key, {}), (grant.domain, grant.first_incarnation)
        # Duplicate grants can follow a restore of their writer. Merge them regardless of arrival order.
        earlier = grants.get(scope, grant)
        merged = grants[scope] = copy(max(grant, earlier, key=lambda each: each.endorsement.signature))
        merged.replaced_key_ids[:] = sorted({*grant.replaced_key_ids, *earlier.replaced_key_ids})
        self._domains[controller] = self.list_granted_domains(controller) | {grant.domain}
        if generation := grant.first_incarnation:
            self._generations[controller] = frozenset((generation, *self.list_generations(controller)))
            self._restricted_controllers.add(controller)
        self._entitlements.clear()

    def retire(self, record: records_pb2.KeyRetirement) -> None:
        """Limits a key to its final positions. Further records only raise them, so their order does not matter."""
        by_domain = self._retirements.setdefault((record.controller, record.key_id), {})
        time_ms, ends, incarnations = by_domain.get(record.domain) or _Retirement(record.time_ms, {}, {})
        recorded_ends = incarnations.setdefault(record.incarnation, {})
        for digest, sequence in zip(record.stream_digests, record.last_sequences, strict=False):
            recorded_ends[digest] = max(sequence, recorded_ends.get(digest, 0))
            if sequence > ends.get(digest, 0):
                ends[digest] = sequence
                self.raised_end_count += record.domain in by_domain
        by_domain[record.domain] = _Retirement(min(time_ms, record.time_ms), ends, incarnations)
        self._restricted_controllers.add(record.controller)

    def add_revocation(self, controller: str, domain: str, incarnation: str) -> None:
        """Records that a controller's streams in a subtree are revoked, up to and including `incarnation`."""
        self._revocations.setdefault(controller, set()).add((domain, incarnation))
        self._restricted_controllers.add(controller)

    # Queries.

    def grants(self) -> Iterator[records_pb2.KeyGrant]:
        """Yields one grant for each combination of key, domain and first incarnation."""
        for grants_by_scope in self._grants.values():
            yield from (grants_by_scope[scope] for scope in sorted(grants_by_scope))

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

    def get_latest_generation(self, controller: str) -> str:
        """Returns the highest key generation that an upstream controller has granted to a controller, or revoked."""
        revoked = (
            get_generation(incarnation)
            for domain, incarnation in self._revocations.get(controller, ())
            if self.may_serve(controller, domain)
        )
        granted = self._generations.get(controller, frozenset())
        return max(granted.union(revoked, [FIRST_INCARNATION]))

    def is_generation_plausible(self, controller: str, incarnation: str) -> bool:
        """Returns whether the incarnation's key generation is low enough to come from a grant that is missing here."""
        return is_reachable(get_generation(incarnation), self.get_latest_generation(controller))

    def may_serve(self, controller: str, domain: str) -> bool:
        """Returns whether a controller has a grant for `domain`, or no known grant at all."""
        return domain in self._domains.get(controller, (domain,))

    def find_domains_of_key(self, controller: str, key_id: str) -> frozenset[str]:
        """Returns the domains in which a controller's key is authorized to sign."""
        return frozenset(entitlement.domain for entitlement in self.entitlements(controller, key_id))

    def has_key(self, controller: str, key_id: str) -> bool:
        """Returns whether the key ring contains the controller's key."""
        return (controller, key_id) in self._keys

    def count_keys(self, controller: str) -> int:
        """Returns the number of known keys for a controller."""
        return sum(owner == controller for owner, _ in self._keys)

    def has_restrictions(self, controller: str) -> bool:
        """Returns whether a controller's keys are restricted, for example by a retirement or a revocation."""
        return controller in self._restricted_controllers

    def list_key_ids(self, controller: str, domain: str) -> list[str]:
        """Returns the sorted IDs of all keys that a controller has been granted in `domain`."""
        return sorted(
            key_id
            for owner, key_id in self._keys
            if owner == controller and domain in self.find_domains_of_key(owner, key_id)
        )

    def find_replaced_keys(self, controller: str, domain: str, key_id: str) -> set[str]:
        """Returns the IDs of the keys that the grant of `key_id` allows it to retire."""
        grants = self._grants.get((controller, key_id), {}).values()
        return {replaced for grant in grants if grant.domain == domain for replaced in grant.replaced_key_ids} - {
            key_id
        }

    def is_retired(self, controller: str, domain: str, key_id: str) -> bool:
        """Returns whether the controller of `domain` has recorded the final positions of this key."""
        return self.get_retire_time_ms(controller, domain, key_id) is not None

    def list_retiring_incarnations(self, controller: str, domain: str, key_id: str) -> list[str]:
        """Returns the sorted incarnations in which the controller of `domain` has retired a key."""
        retirement = self._retirements.get((controller, key_id), {}).get(domain)
        return sorted(retirement.incarnations) if retirement else []

    def exceeds_latest_retirement(self, stream: StreamId, domain: str, sequence: int, key_id: str) -> bool:
        """Returns whether the last incarnation that has retired a key in `domain` left out an event."""
        retirement = self._retirements.get((stream.origin.controller, key_id), {}).get(domain)
        if retirement is None:
            return False
        ends = retirement.incarnations[max(retirement.incarnations)]
        return sequence > ends.get(compute_stream_digest(stream), 0)

    def get_retire_time_ms(self, controller: str, domain: str, key_id: str) -> int | None:
        """Returns when the controller of `domain` retired a key, in milliseconds since the epoch, or None."""
        retirement = self._retirements.get((controller, key_id), {}).get(domain)
        return retirement.time_ms if retirement else None

    def is_replaced(self, stream: StreamId, key_id: str, table: AuthorityTable) -> bool:
        """Returns whether the stream's writer has retired this key in the stream's domain."""
        domains = self._retirements.get((stream.origin.controller, key_id), ())
        return any(table.is_within(stream.domain, domain) for domain in domains)

    def is_revoked(self, controller: str, domain: str, key_id: str, table: AuthorityTable) -> bool:
        """Returns whether the controller of `domain` was revoked after this key was introduced."""
        entitlements = self.entitlements(controller, key_id)
        first_incarnation = max(
            (entitlement.first_incarnation for entitlement in entitlements if entitlement.domain == domain), default=""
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

    def endorsement(self, controller: str, domain: str, key_id: str) -> records_pb2.KeyEndorsement | None:
        """Returns the signature that certifies a key for `domain`, or None. A controller's first key has none."""
        for record in self._grants.get((controller, key_id), {}).values():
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
            cached = self._entitlements[key] = tuple(map(Entitlement._make, sorted(self._grants.get(key, ()))))
        return cached

    def check_entitlement(
        self, stream: StreamId, domain: str, last_sequence: int, key_id: str, table: AuthorityTable
    ) -> str:
        """Checks that a known key may sign a stream up to the event `last_sequence`.

        `domain` is the stream's domain, or its nearest ancestor if the domain is not in the tree yet. Returns a
        rejection reason, or an empty string if the key is valid for those events.
        """
        controller, incarnation = stream.origin
        entitlements = self.entitlements(controller, key_id)
        in_scope = [candidate for candidate in entitlements if table.is_within(domain, candidate.domain)]
        if not in_scope:
            return OUT_OF_SCOPE
        if controller not in self._restricted_controllers:
            return ""
        if self.is_retired_before(stream, domain, last_sequence, key_id, table):
            return KEY_SUPERSEDED
        revocations = self._revocations.get(controller, ())
        for entitlement in in_scope:
            first_incarnation = entitlement.first_incarnation
            if first_incarnation > incarnation:
                continue
            if not any(
                first_incarnation <= revoked_incarnation < incarnation
                and table.is_within(entitlement.domain, revoked_domain)
                for revoked_domain, revoked_incarnation in revocations
            ):
                return ""
        return KEY_NOT_VALID

    def is_retired_before(
        self, stream: StreamId, domain: str, sequence: int, key_id: str, table: AuthorityTable
    ) -> bool:
        """Returns whether the key was retired before event `sequence` of the stream."""
        retirements = self._retirements.get((stream.origin.controller, key_id), {})
        return any(
            table.is_within(domain, served_domain) and sequence > retirement.ends.get(compute_stream_digest(stream), 0)
            for served_domain, retirement in retirements.items()
        )

    def is_signature_valid(self, stream: StreamId, signature: event_pb2.BatchSignature) -> bool:
        """Returns whether the signature has a valid signature from a known key of the stream's writer."""
        key = self._keys.get((stream.origin.controller, signature.key_id))
        if key is None:
            return False
        message = signature_message(stream, signature.sequence, signature.chain_hash)
        return self.verifier.verify(key, message, signature.value)


def index_stream_ends(controller: str, ends: Iterable[records_pb2.StreamEnd]) -> dict[StreamId, records_pb2.StreamEnd]:
    """Indexes stream ends by stream ID, keeping the lowest of any duplicates and skipping unknown lanes."""
    ends_by_stream: dict[StreamId, records_pb2.StreamEnd] = {}
    for end in ends:
        lane = LANES.get(end.lane)
        if lane is not None:
            stream = StreamId(end.domain, Origin(controller, end.incarnation), lane)
            existing_end = ends_by_stream.get(stream)
            if existing_end is None or end.last_sequence < existing_end.last_sequence:
                ends_by_stream[stream] = end
    return ends_by_stream


def compute_stream_digest(stream: StreamId) -> bytes:
    """Identifies a stream in a `KeyRetirement`. Full IDs would not fit, and would reveal a child's siblings."""
    name = f"{stream.domain}/{stream.origin.incarnation}/{int(stream.lane)}"
    return hashlib.sha256(name.encode()).digest()[:12]
