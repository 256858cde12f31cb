"""A client's knowledge of each domain's current CA.

Invariant: a domain's pinned generations never fall. Generations (see `souverix.trust.generations`) are compared along
the path from the root, so a replaced CA cannot win by issuing a high generation to a child.

For example, with generations written as (root, region, zone), a client that has seen a rebuilt region at (0, 8):

    rejects (0, 5, 99), which the stolen region has issued for a key of its own
    accepts (0, 8, 3), the honest zone's certificate from the rebuilt region
    accepts (0, 5, 3) only if it has pinned that zone's key, because the stolen region can issue the same numbers

A moved site keeps its CA key, so its thief also has a certificate for the former domain. A client that has contacted
the site in its new domain rejects that certificate once the key is superseded there.

This module does not import `cryptography`, so that a command with a valid pin starts quickly.
"""

import math
import threading
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from souverix.trust.errors import CertificateRejected, Reason

#: How many domains a client pins without having contacted them. Exceeds twice the size of any federation.
MAX_REPORTED_PINS: Final = 8_192

#: Maximum number of domains, and separately of servers, that a client pins.
MAX_PINS: Final = 2 * MAX_REPORTED_PINS

#: How many CA keys a client remembers for each domain that it has contacted.
MAX_CONTACTED_KEYS: Final = 16

#: How the rejection of a revoked or replaced CA ends.
STOLEN_CA_SUFFIX = ", so its holder may be a stolen controller"
#: Precedes the server name at the end of the rejection of a trusted certificate that lacks the expected name.
SERVER_NAME_MARKER = "; its server name is "

DomainPath = tuple[str, ...]


class CaRef(NamedTuple):
    """One domain's CA in a chain. Sequences of references start at the root domain."""

    domain: str
    generation: int
    #: The hexadecimal hash of the CA's public key, or an empty string if it is unknown.
    key: str = ""
    #: The other keys in the CA's planned rotations.
    alternate_keys: tuple[str, ...] = ()
    #: Whether the domain has no valid CA. `generation` is then the lowest that a replacement can have.
    is_revoked: bool = False


class DomainPin(NamedTuple):
    """The newest CA that a client has seen for a domain."""

    #: The generations of the domain's ancestors, followed by its own.
    generations: tuple[int, ...]
    key: str
    ancestor_keys: tuple[str, ...]
    is_revoked: bool


class Anchor(NamedTuple):
    """The only CA that a TLS handshake trusts, and the DNS name that it verifies."""

    pem: str
    server_name: str
    cas: tuple[CaRef, ...]
    #: Identifies the files against which a saved anchor was verified, and when, in seconds since the epoch.
    files_digest: str = ""
    verified_s: float = 0.0


@dataclass
class CaPins:
    """The pins of one client. Safe to use from several threads."""

    domains: dict[DomainPath, DomainPin] = field(default_factory=dict)
    #: The last anchor of each server, by the name or addresses that the client was configured with.
    anchors: dict[str, Anchor] = field(default_factory=dict)
    #: The CA keys with which each domain's controller has answered, and their generations.
    contacts: dict[DomainPath, dict[str, tuple[int, ...]]] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self._lock = threading.Lock()

    def accepts(self, cas: Sequence[CaRef]) -> bool:
        """Returns whether the last CA of a chain may speak for its domain."""
        return not cas or (
            any(len(path) == len(cas) for path, _ in self._iter_accepted(cas))
            and not self._is_superseded_after_move(cas)
        )

    def learn(self, cas: Sequence[CaRef]) -> None:
        """Pins those CAs of an authentic chain that have not been superseded."""
        with self._lock:
            for path, pin in self._iter_accepted(cas):
                if path in self.domains or len(self.domains) < MAX_PINS:
                    self.domains[path] = pin

    def require(self, cas: Sequence[CaRef]) -> None:
        """Pins an authentic chain. Raises `CertificateRejected` if it has been superseded or cannot be pinned."""
        self.learn(cas)
        path = tuple(ca.domain for ca in cas)
        if not self.accepts(cas):
            is_revoked = any(pin.is_revoked for pin in self._iter_pins_on(path))
            status = "revoked" if is_revoked else "replaced by a newer generation"
            raise CertificateRejected(
                Reason.WITHDRAWN, f"a CA in this chain for domain {path[-1]} has been {status}{STOLEN_CA_SUFFIX}"
            )
        if path and path not in self.domains:
            raise CertificateRejected(
                Reason.TOO_LARGE,
                f"cannot pin the CA of domain {path[-1]}, because too many domains are pinned; delete roots.pins.json",
            )

    def record_contact(self, cas: Sequence[CaRef]) -> None:
        """Records that the last CA of a pinned chain has certified a controller for the chain's domain."""
        path = tuple(ca.domain for ca in cas)
        with self._lock:
            if path in self.contacts or len(self.contacts) < MAX_PINS:
                keys = self.contacts.setdefault(path, {})
                keys.setdefault(cas[-1].key, tuple(ca.generation for ca in cas))
                if len(keys) > MAX_CONTACTED_KEYS:
                    del keys[next(iter(keys))]

    def revoke(self, cas: Sequence[CaRef]) -> None:
        """Stops accepting the current CA of a chain's domain."""
        self.learn(cas)
        path = tuple(ca.domain for ca in cas)
        with self._lock:
            if pin := self.domains.get(path):
                generations = (*pin.generations[:-1], pin.generations[-1] + 1)
                self.domains[path] = pin._replace(generations=generations, key="", is_revoked=True)

    def learn_descendants(self, sender: Sequence[CaRef], descendants: Sequence[Sequence[CaRef]]) -> None:
        """Pins the downstream CAs that a controller reports, each as a chain that continues the `sender` chain.

        Any other downstream key that was last certified under an ancestor's former generation is forgotten, because
        it may belong to that ancestor's thief. If the pins are full, the largest subtree loses some of its own.
        """
        subtree, limit = tuple(ca.domain for ca in sender), MAX_PINS
        with self._lock:
            for cas in descendants:
                self.domains.update(self._iter_accepted((*sender, *cas)))
                if len(self.domains) > limit:
                    self._evict()
                    limit = len(self.domains) + MAX_REPORTED_PINS
            self._evict()
            for path, pin in list(self.domains.items()):
                if path[: len(subtree)] == subtree and any(
                    pin.generations < ancestor.generations for ancestor in self._iter_pins_on(path[:-1], len(subtree))
                ):
                    self.domains[path] = pin._replace(key="")

    def merge(self, other: CaPins) -> None:
        """Adopts the pins of `other` that have higher generations."""
        with self._lock:
            for path, pin in other.domains.items():
                if self.domains.setdefault(path, pin).generations < pin.generations:
                    self.domains[path] = pin

    def set_anchor(self, server: str, anchor: Anchor) -> None:
        """Stores a server's anchor, and forgets the oldest server if there are too many."""
        with self._lock:
            self.anchors[server] = anchor
            if len(self.anchors) > MAX_PINS:
                del self.anchors[next(iter(self.anchors))]

    def get_generations(self) -> dict[DomainPath, tuple[int, ...]]:
        """Returns the pinned generations of every domain."""
        with self._lock:
            return {path: pin.generations for path, pin in self.domains.items()}

    def _evict(self) -> None:
        """Forgets the reported domains that exceed their subtree's share of the pins."""
        if len(self.domains) > MAX_REPORTED_PINS:
            kept = {path[:length] for path in self.contacts for length in range(1, len(path) + 1)}
            kept.update(_iter_fair_share(self.domains, MAX_REPORTED_PINS))
            self.domains = {path: pin for path, pin in self.domains.items() if path in kept}

    def _is_superseded_after_move(self, cas: Sequence[CaRef]) -> bool:
        """Returns whether a key in a chain has been revoked or replaced in a domain to which it later moved.

        A move raises the generation, so a former parent cannot supersede the key in the site's new domain.
        """
        chain_path = tuple(ca.domain for ca in cas)
        return any(
            (generations := keys.get(ca.key))
            and generations[-1] > ca.generation
            and path != chain_path[:length]
            and (pin := self.domains.get(path))
            and pin.key != ca.key
            and pin.generations > generations
            for path, keys in self.contacts.copy().items()
            for length, ca in enumerate(cas, 1)
        )

    def _iter_pins_on(self, path: DomainPath, min_length: int = 1) -> Iterator[DomainPin]:
        prefixes = (path[:length] for length in range(min_length, len(path) + 1))
        return filter(None, map(self.domains.get, prefixes))

    def _iter_accepted(self, cas: Sequence[CaRef]) -> Iterator[tuple[DomainPath, DomainPin]]:
        """Yields the pin for each CA of a chain that has a pinned key, or a current generation and accepted parent."""
        path: DomainPath = ()
        generations: tuple[int, ...] = ()
        keys: tuple[str, ...] = ()
        is_accepted = True
        for ca in cas:
            path = (*path, ca.domain)
            pin = DomainPin((*generations, ca.generation), ca.key, keys, ca.is_revoked)
            known = self.domains.get(path)
            if known and ca.key and ca.key == known.key:
                is_accepted = True
                if _is_older(pin, known, cas):
                    pin = known
            elif known and _is_older(pin, known, cas):
                is_accepted = False
            if is_accepted:
                yield path, pin
            generations, keys = pin.generations, (*pin.ancestor_keys, pin.key)


def _iter_fair_share(domains: Mapping[DomainPath, DomainPin], limit: int) -> Iterator[DomainPath]:
    """Yields at most `limit` domains, which sibling subtrees share with max-min fairness.

    For example, subtrees with 2, 3 and 500 domains share a limit of 10 as 2, 3 and 5. A thief who invents domains thus
    displaces only its own. Subtrees from a parent's former generation get what the others leave.
    """
    sizes = Counter(path[:length] for path in domains for length in range(1, len(path) + 1))
    children: defaultdict[tuple[DomainPath, bool], list[DomainPath]] = defaultdict(list)
    for path in sorted(domains, key=sizes.__getitem__):
        parent = domains.get(path[:-1])
        is_outdated = parent is not None and domains[path].generations < parent.generations
        children[path[:-1], is_outdated].append(path)
    pending: list[tuple[DomainPath, int]] = [((), limit)]
    while pending:
        path, remaining = pending.pop()
        for siblings in (children[path, False], children[path, True]):
            for index, child in enumerate(siblings):
                if share := min(sizes[child], math.ceil(remaining / (len(siblings) - index))):
                    yield child
                    pending.append((child, share - 1))
                    remaining -= share


def _is_older(pin: DomainPin, known: DomainPin, cas: Sequence[CaRef]) -> bool:
    # Certificates are public. When an honest ancestor is certified by a newer generation, the thief of its descendant
    # can present that new certificate too, which must not outrank the descendant's replacement. The generations are
    # therefore also compared from each ancestor that both chains share.
    return pin.generations < known.generations or any(
        pin.generations[depth:] < known.generations[depth:]
        for depth, (key, ca) in enumerate(zip(known.ancestor_keys, cas, strict=False), 1)
        if key and key in (ca.key, *ca.alternate_keys)
    )
