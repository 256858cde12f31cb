"""Decides which key may sign which part of which stream.

A key is valid through a grant or a succession. A controller above writes a grant; it applies to one domain and all
domains below it. With a succession, a controller names its own next key, and the old key ends. After a revocation, a
key cannot sign later incarnations unless it was granted for them. All this depends on positions in streams, never on
time, and not on the order in which the facts arrive.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from federation.events.chain import Verifier, key_id_of, seal_message
from federation.events.identifiers import LANES, Origin, StreamId
from federation.rules.authority import AuthorityTable
from federation.rules.root_succession import RootChain
from souverix.internal.v1 import event_pb2, facts_pb2
from souverix.v1 import signing_key_pb2

#: Reasons why a seal does not count.
OUT_OF_SCOPE = "OUT_OF_SCOPE"
KEY_UNKNOWN = "KEY_UNKNOWN"
KEY_NOT_VALID = "KEY_NOT_VALID"
KEY_SUPERSEDED = "KEY_SUPERSEDED"

_Key = tuple[str, str]


class Entitlement(NamedTuple):
    """One entitlement of a key: it may sign streams of this domain and below it."""

    domain: str
    #: First incarnation of the controller for which it is valid.
    first_incarnation: int
    #: Last event signed with the previous key, by stream of that first incarnation; None if there was no previous key.
    ends: Mapping[StreamId, int] | None = None


class _Succession(NamedTuple):
    domain: str
    incarnation: int
    old_key_id: str
    ends: Mapping[StreamId, int]


class KeyRing:
    """The public keys of controllers and their entitlements, according to control facts.

    Grants only add rights. A domain may also grant a key that belongs to a controller of another domain. The key then
    gains rights in the granting domain's subtree and loses none elsewhere. The order of the grants does not matter.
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
        self._granted: dict[_Key, dict[tuple[str, int], facts_pb2.KeyGrant]] = {}
        self._domains: dict[str, frozenset[str]] = {}
        #: Successions by their new key.
        self._successions: dict[_Key, dict[bytes, facts_pb2.KeySuccession]] = {}
        #: Successions by their old key.
        self._ended: dict[_Key, list[_Succession]] = {}
        #: controller -> (domain, highest revoked incarnation).
        self._sealed: dict[str, set[tuple[str, int]]] = {}
        #: Controllers with limits on their keys: successions, revocations, or grants from a certain incarnation on.
        self._bounded: set[str] = set()
        self._entitlements: dict[_Key, tuple[Entitlement, ...]] = {}

    # Adding facts.

    def put(self, grant: facts_pb2.KeyGrant) -> None:
        """Adds a granted key. Ignores the grant if its key_id does not match the key."""
        if grant.key_id != key_id_of(grant.public_key):
            return
        controller = grant.controller
        key = (controller, grant.key_id)
        self._keys[key] = grant.public_key
        granted, scope = self._granted.setdefault(key, {}), (grant.domain, grant.first_incarnation)
        # Repeated grants differ only in their endorsements. Keep the same one, whichever arrives first.
        granted[scope] = max(
            grant, granted.get(scope, grant), key=lambda g: g.endorsement.signature
        )
        self._domains[controller] = self.domains_of(controller) | {grant.domain}
        if grant.first_incarnation:
            self._bounded.add(controller)
        self._entitlements.clear()

    def succeed(self, succession: facts_pb2.KeySuccession) -> None:
        """Adds a controller's next key. `end` ends the old one."""
        if succession.key_id != key_id_of(succession.public_key):
            return
        key = (succession.controller, succession.key_id)
        self._keys[key] = succession.public_key
        digest = succession.SerializeToString(deterministic=True)
        self._successions.setdefault(key, {})[digest] = succession
        self._bounded.add(succession.controller)
        self._entitlements.clear()

    def end(self, succession: facts_pb2.KeySuccession) -> None:
        """Ends the old key of a succession."""
        key = (succession.controller, succession.old_key_id)
        entry = _succession(succession)
        ended = self._ended.setdefault(key, [])
        if entry not in ended:
            ended.append(entry)
        self._bounded.add(succession.controller)

    def seal(self, controller: str, domain: str, incarnation: int) -> None:
        """Adds a revocation of a controller's streams, in a domain and below it, up to an incarnation."""
        self._sealed.setdefault(controller, set()).add((domain, incarnation))
        self._bounded.add(controller)

    # Reading.

    def grants(self) -> Iterator[facts_pb2.KeyGrant]:
        """Returns all granted keys, once per domain and incarnation for which they were granted."""
        for granted in self._granted.values():
            yield from (granted[scope] for scope in sorted(granted))

    def successions(self) -> Iterator[facts_pb2.KeySuccession]:
        """Returns all successions in effect."""
        for by_digest in self._successions.values():
            yield from by_digest.values()

    def domain_of(self, controller: str) -> str | None:
        """Returns the domain that a controller serves (the first by name, if several), or None without a grant."""
        return min(self.domains_of(controller), default=None)

    def domains_of(self, controller: str) -> frozenset[str]:
        """Returns the domains in which a controller was granted keys."""
        return self._domains.get(controller, frozenset())

    def domains_of_key(self, controller: str, key_id: str) -> frozenset[str]:
        """Returns the domains in which one key of a controller is valid."""
        return frozenset(
            entitlement.domain for entitlement in self.entitlements(controller, key_id)
        )

    def knows(self, controller: str, key_id: str) -> bool:
        """Tells whether a key of a controller is known."""
        return (controller, key_id) in self._keys

    def key_count(self, controller: str) -> int:
        """Returns how many keys of a controller are known."""
        return sum(owner == controller for owner, _ in self._keys)

    def is_bounded(self, controller: str) -> bool:
        """Tells whether a controller's keys have limits, such as a succession or a revocation."""
        return controller in self._bounded

    def has_ended(self, controller: str, key_id: str) -> bool:
        """Tells whether a controller changed from this key to another one."""
        return (controller, key_id) in self._ended

    def is_replaced(self, stream: StreamId, key_id: str, table: AuthorityTable) -> bool:
        """Tells whether the writer of a stream has replaced this key in the stream's domain."""
        successions = self._ended.get((stream.origin.controller, key_id), ())
        return any(table.is_within(stream.domain, each.domain) for each in successions)

    def is_revoked(self, controller: str, domain: str, key_id: str, table: AuthorityTable) -> bool:
        """Tells whether the controller of `domain` was revoked, and this key was not introduced after that."""
        entitlements = self.entitlements(controller, key_id)
        since = max((e.first_incarnation for e in entitlements if e.domain == domain), default=0)
        return any(
            since <= incarnation and table.is_within(domain, within)
            for within, incarnation in self._sealed.get(controller, ())
        )

    def unrevoked_keys(self, domain: str, table: AuthorityTable) -> Iterator[tuple[str, bytes]]:
        """Yields controller id and public key for each current or replaced key of `domain` that is not revoked."""
        for (controller, key_id), public_key in self._keys.items():
            is_entitled = domain in self.domains_of_key(controller, key_id)
            if is_entitled and not self.is_revoked(controller, domain, key_id, table):
                yield controller, public_key

    def endorsement(
        self, controller: str, domain: str, key_id: str
    ) -> facts_pb2.KeyEndorsement | None:
        """Returns the endorsement of a key of the controller of `domain`. A controller's first key has none."""
        key = (controller, key_id)
        facts: list[facts_pb2.KeyGrant | facts_pb2.KeySuccession]
        facts = [*self._granted.get(key, {}).values(), *self._successions.get(key, {}).values()]
        for fact in facts:
            if fact.domain == domain and fact.HasField("endorsement"):
                return fact.endorsement
        return None

    def public_key(self, controller: str, key_id: str) -> bytes | None:
        """Returns a controller's public key, or None if it is unknown."""
        return self._keys.get((controller, key_id))

    def entitlements(self, controller: str, key_id: str) -> tuple[Entitlement, ...]:
        """Returns all entitlements of a key."""
        key = (controller, key_id)
        found = self._entitlements.get(key)
        if found is None:
            found = self._entitlements[key] = tuple(self._find_entitlements(key))
        return found

    def check_entitlement(
        self,
        stream: StreamId,
        domain: str,
        first: int,
        last: int,
        key_id: str,
        table: AuthorityTable,
    ) -> str:
        """Returns why a known key may not sign the events `first` to `last` of a stream, or an empty string if it may.

        `domain` is the stream's domain, or the nearest domain above it that has a place in the tree.
        """
        controller, incarnation = stream.origin
        entitlements = self.entitlements(controller, key_id)
        reaching = [t for t in entitlements if table.is_within(domain, t.domain)]
        if not reaching:
            return OUT_OF_SCOPE
        if controller not in self._bounded:
            return ""
        if self._is_ended(stream, domain, last, key_id, table):
            return KEY_SUPERSEDED
        sealed = self._sealed.get(controller, ())
        for entitlement in reaching:
            begins = entitlement.first_incarnation
            if begins > incarnation:
                continue
            before = entitlement.ends.get(stream, 0) if entitlement.ends is not None else 0
            if begins == incarnation and first <= before:
                continue
            if not any(
                begins <= at < incarnation and table.is_within(entitlement.domain, within)
                for within, at in sealed
            ):
                return ""
        return KEY_NOT_VALID

    def _is_ended(
        self, stream: StreamId, domain: str, last: int, key_id: str, table: AuthorityTable
    ) -> bool:
        """Tells whether a key ended before event `last` of a stream."""
        controller, incarnation = stream.origin
        for ended in self._ended.get((controller, key_id), ()):
            if not table.is_within(domain, ended.domain):
                continue
            at = ended.incarnation
            if incarnation > at or (incarnation == at and last > ended.ends.get(stream, 0)):
                return True
        return False

    def is_seal_valid(self, stream: StreamId, seal: event_pb2.Seal) -> bool:
        """Tells whether a seal was signed with a known key."""
        key = self._keys.get((stream.origin.controller, seal.key_id))
        if key is None:
            return False
        message = seal_message(stream, seal.sequence, seal.chain_hash)
        return self.verifier.verify(key, message, seal.signature)

    def _find_entitlements(self, key: _Key) -> Iterator[Entitlement]:
        """Yields a key's own entitlements, and those that it inherits through restated successions."""
        yield from self._own_entitlements(key)
        waiting = list(self._successions.get(key, {}).values())
        seen = set()
        while waiting:
            fact = waiting.pop()
            old, domain = (fact.controller, fact.old_key_id), fact.domain
            if fact.restated and (old, domain) not in seen:
                seen.add((old, domain))
                yield from (e for e in self._own_entitlements(old) if e.domain == domain)
                waiting += (
                    f for f in self._successions.get(old, {}).values() if f.domain == domain
                )

    def _own_entitlements(self, key: _Key) -> Iterator[Entitlement]:
        controller, _ = key
        for domain, incarnation in sorted(self._granted.get(key, ())):
            yield Entitlement(domain, incarnation)
        for fact in self._successions.get(key, {}).values():
            if not fact.restated and self._derives_from_grant(controller, fact):
                yield Entitlement(fact.domain, fact.incarnation, _succession(fact).ends)

    def _derives_from_grant(self, controller: str, fact: facts_pb2.KeySuccession) -> bool:
        """Follows successions back and tells whether they begin with a key that was granted in their domain."""
        seen = {fact.old_key_id}
        waiting = [(fact.old_key_id, fact.incarnation)]
        while waiting:
            key_id, incarnation = waiting.pop()
            granted = self._granted.get((controller, key_id), ())
            if any(domain == fact.domain and first <= incarnation for domain, first in granted):
                return True
            for before in self._successions.get((controller, key_id), {}).values():
                if (
                    before.domain == fact.domain
                    and before.incarnation <= incarnation
                    and before.old_key_id not in seen
                ):
                    seen.add(before.old_key_id)
                    waiting.append((before.old_key_id, before.incarnation))
        return False


def ends_of(
    controller: str, ends: Iterable[facts_pb2.StreamEnd]
) -> dict[StreamId, facts_pb2.StreamEnd]:
    """Returns stream ends by stream. Of two for one stream, the lower counts. Unknown lanes are ignored."""
    found: dict[StreamId, facts_pb2.StreamEnd] = {}
    for end in ends:
        lane = LANES.get(end.lane)
        if lane is not None:
            stream = StreamId(end.domain, Origin(controller, end.incarnation), lane)
            known = found.get(stream)
            if known is None or end.last_sequence < known.last_sequence:
                found[stream] = end
    return found


def _succession(succession: facts_pb2.KeySuccession) -> _Succession:
    ends = ends_of(succession.controller, succession.ends)
    return _Succession(
        succession.domain,
        succession.incarnation,
        succession.old_key_id,
        {stream: end.last_sequence for stream, end in ends.items()},
    )
