"""Tracks outstanding attestation challenges.

A challenge can be answered once, for a limited time, and only on the connection that carried it. Times are in seconds
on the monotonic clock.
"""

from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Final

from controller.fleet.attestation.statement import StatementRejected
from souverix.trust.agent_proofs import Attester
from souverix.v1.attestation_pb2 import MeasuredBoot

#: Challenge lifetime. Long enough for a slow host to take its measurements.
CHALLENGE_TTL_S: Final = 30.0

#: Maximum age to which a challenge is extended on a slow link. This limits the age of the measurements in a statement.
MAX_CHALLENGE_AGE_S: Final = 600.0

#: Maximum number of outstanding challenges (one per node). This limits the size of a burst of statements, each of which
#: takes well under a millisecond to verify. Other nodes wait until a challenge is answered or expires.
MAX_OUTSTANDING: Final = 1024

#: Number of closed challenges retained, to distinguish replayed, late and unsolicited statements.
MAX_CLOSED_CHALLENGES: Final = 4096


@dataclass(frozen=True, slots=True)
class Challenge:
    """An attestation challenge. `link` identifies the node connection that carried it."""

    nonce: bytes
    attester: Attester
    link: bytes
    created_s: float
    #: Time of the operator's attestation request that was pending when the challenge was created, if any.
    trigger_ms: int | None
    #: Extra time added to the challenge's lifetime.
    extension_s: float = 0.0
    #: The boot that the controller has already evaluated, if any. The node does not need to resend that boot log.
    known_boot: MeasuredBoot | None = None


class Challenges:
    """The challenges issued during one leadership term."""

    def __init__(self, ttl_s: float = CHALLENGE_TTL_S, capacity: int = MAX_OUTSTANDING) -> None:
        self._ttl_s = ttl_s
        self._capacity = capacity
        self._outstanding: OrderedDict[str, Challenge] = OrderedDict()
        self._closed_reasons: OrderedDict[bytes, str] = OrderedDict()

    def __len__(self) -> int:
        return len(self._outstanding)

    @property
    def is_full(self) -> bool:
        """Whether the limit on outstanding challenges has been reached."""
        return len(self._outstanding) >= self._capacity

    def add(self, challenge: Challenge) -> None:
        """Adds a challenge, replacing any earlier challenge for the same node. The caller must check
        `is_full` first.
        """
        self.drop(challenge.attester.node)
        self._outstanding[challenge.attester.node] = challenge

    def consume(self, node: str, link: bytes, nonce: bytes, now_s: float) -> Challenge:
        """Removes and returns the challenge that a statement answers.

        A statement with the wrong nonce or connection leaves the outstanding challenge in place.

        Args:
            node: The node that sent the statement.
            link: The ID of the connection that carried the statement.
            nonce: The nonce in the statement.
            now_s: The current monotonic time.

        Raises:
            StatementRejected: If the statement is replayed, late or unsolicited.
        """
        challenge = self._outstanding.get(node)
        if challenge is None or challenge.nonce != nonce or challenge.link != link:
            raise self._build_rejection_error(nonce)
        del self._outstanding[node]
        if now_s > self._get_expiry_s(challenge):
            self._record_closed(nonce, "LATE")
            raise self._build_rejection_error(nonce)
        self._record_closed(nonce, "REPLAYED")
        return challenge

    def drop(self, node: str) -> None:
        """Cancels a node's challenge, for example because the node disconnected."""
        challenge = self._outstanding.pop(node, None)
        if challenge is not None:
            self._record_closed(challenge.nonce, "LATE")

    def expire_unanswered(
        self, now_s: float, is_delayed: Callable[[Challenge], bool] = lambda challenge: False
    ) -> list[str]:
        """Removes expired challenges and returns the names of their nodes.

        A challenge for which `is_delayed` returns true is extended instead, up to `MAX_CHALLENGE_AGE_S`.
        """
        expired_nodes = []
        while self._outstanding:
            node, oldest_challenge = next(iter(self._outstanding.items()))
            if now_s <= self._get_expiry_s(oldest_challenge):
                break
            age_s = now_s - oldest_challenge.created_s
            if age_s + self._ttl_s <= MAX_CHALLENGE_AGE_S and is_delayed(oldest_challenge):
                self._outstanding[node] = replace(oldest_challenge, extension_s=age_s)
                self._outstanding.move_to_end(node)
                continue
            self.drop(node)
            expired_nodes.append(node)
        return expired_nodes

    def next_expiry_s(self) -> float | None:
        """Returns when the oldest challenge expires, or None if there is none."""
        if not self._outstanding:
            return None
        return self._get_expiry_s(next(iter(self._outstanding.values())))

    def clear(self) -> None:
        """Discards all challenges. Called when a new leadership term starts."""
        self._outstanding.clear()
        self._closed_reasons.clear()

    def _get_expiry_s(self, challenge: Challenge) -> float:
        return challenge.created_s + challenge.extension_s + self._ttl_s

    def _build_rejection_error(self, nonce: bytes) -> StatementRejected:
        reason = self._closed_reasons.get(nonce, "UNSOLICITED")
        detail = {
            "REPLAYED": "the challenge has already been answered and cannot be reused",
            "LATE": f"the challenge has expired; it must be answered within {self._ttl_s:g}s on the same connection",
            "UNSOLICITED": "the nonce does not match any challenge issued on this connection",
        }
        return StatementRejected(reason, detail[reason])

    def _record_closed(self, nonce: bytes, reason: str) -> None:
        """Records why a challenge was closed, so that a later response can be rejected with that reason."""
        self._closed_reasons[nonce] = reason
        while len(self._closed_reasons) > MAX_CLOSED_CHALLENGES:
            self._closed_reasons.popitem(last=False)
