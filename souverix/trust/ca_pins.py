"""A client's knowledge of each domain's current CA.

Invariant: a domain's pinned generations never fall. Generations (see `souverix.trust.generations`) are compared along
the path from the root, so a replaced CA cannot win by issuing a high generation to a child.

For example, with generations written as (root, region, zone), a client that has seen a rebuilt region at (0, 8):

    rejects (0, 5, 99), which the stolen region has issued for a key of its own
    accepts (0, 8, 3), the honest zone's certificate from the rebuilt region
    accepts (0, 5, 3) only if it has pinned that zone's key, because the stolen region can issue the same numbers

This module does not import `cryptography`, so that a command with a valid pin starts quickly.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from souverix.trust.errors import CertificateRejected, Reason

#: Maximum number of domains, and separately of servers, that a client pins. Exceeds the size of any federation.
MAX_PINS: Final = 8_192

DomainPath = tuple[str, ...]


class CaRef(NamedTuple):
    """One domain's CA in a chain. Sequences of references start at the root domain."""

    domain: str
    generation: int
    #: The hexadecimal hash of the CA's public key, or an empty string if it is unknown.
    key: str = ""


class DomainPin(NamedTuple):
    """The newest CA that a client has seen for a domain."""

    #: The generations of the domain's ancestors, followed by its own.
    generations: tuple[int, ...]
    key: str
    parent_key: str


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

    def __post_init__(self) -> None:
        self._lock = threading.Lock()

    def accepts(self, cas: Sequence[CaRef]) -> bool:
        """Returns whether the last CA of a chain may speak for its domain."""
        return not cas or any(len(path) == len(cas) for path, _ in self._iter_accepted(cas))

    def learn(self, cas: Sequence[CaRef]) -> None:
        """Pins those CAs of an authentic chain that have not been superseded."""
        with self._lock:
            for path, pin in self._iter_accepted(cas):
                if path in self.domains or len(self.domains) < MAX_PINS:
                    self.domains[path] = pin

    def require(self, cas: Sequence[CaRef]) -> None:
        """Pins an authentic chain. Raises `CertificateRejected` if it has been superseded."""
        self.learn(cas)
        if not self.accepts(cas):
            raise CertificateRejected(
                Reason.WITHDRAWN,
                f"a CA in this chain for domain {cas[-1].domain} has been replaced by a newer generation, "
                "so its holder may be a stolen controller",
            )

    def unpin_superseded_keys(self, subtree: DomainPath) -> None:
        """Forgets the keys downstream of `subtree` that were last certified under an ancestor's former generation.

        Call this after learning the subtree's genuine CAs. Any other such key may belong to the ancestor's thief.
        """
        with self._lock:
            for path, pin in self.domains.items():
                ancestors = (self.domains.get(path[:end]) for end in range(len(subtree), len(path)))
                if path[: len(subtree)] == subtree and any(
                    ancestor and pin.generations < ancestor.generations for ancestor in ancestors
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

    def _iter_accepted(self, cas: Sequence[CaRef]) -> Iterator[tuple[DomainPath, DomainPin]]:
        """Yields the pin for each CA of a chain that has a pinned key, or a current generation and accepted parent."""
        path: DomainPath = ()
        generations: tuple[int, ...] = ()
        is_accepted, parent_key = True, ""
        for ca in cas:
            path, generations = (*path, ca.domain), (*generations, ca.generation)
            pin, known = DomainPin(generations, ca.key, parent_key), self.domains.get(path)
            if known and ca.key and ca.key == known.key:
                is_accepted = True
                if _is_older(pin, known):
                    pin, generations = known, known.generations
            elif known and _is_older(pin, known):
                is_accepted = False
            if is_accepted:
                yield path, pin
            parent_key = ca.key


def _is_older(pin: DomainPin, known: DomainPin) -> bool:
    # Certificates are public. When an honest parent is certified by a newer generation, the thief of its child can
    # present that new certificate too, which must not outrank the child's replacement.
    has_same_parent = bool(pin.parent_key) and pin.parent_key == known.parent_key
    return pin.generations < known.generations or (
        has_same_parent and pin.generations[-1] < known.generations[-1]
    )
