"""The open attestation challenges.

Each challenge is valid once, for a limited time, and on one link. Times are monotonic seconds.
"""

from __future__ import annotations

from collections import OrderedDict
from dataclasses import dataclass
from typing import Final

from controller.fleet.attestation.statement import StatementRefused
from souverix.trust.agent_proofs import Attester

#: How long a challenge is valid, in seconds: enough for a satellite link and a slow host that measures itself.
CHALLENGE_TTL_S: Final = 30.0

#: Most open challenges, one per node. So many statements can arrive at once; judging one takes well under a
#: millisecond. Other nodes are challenged when an answer arrives or a challenge expires.
MAX_OUTSTANDING: Final = 1024

#: How many ended challenges are remembered. They show whether a statement is repeated, late or unsolicited.
MAX_REMEMBERED: Final = 4096


@dataclass(frozen=True, slots=True)
class Challenge:
    """One challenge. `link` identifies one connection of the node."""

    nonce: bytes
    attester: Attester
    link: bytes
    made_s: float
    #: Time of the operator's request that was open when the challenge was made. None: there was none.
    demand_ms: int | None


class Challenges:
    """All challenges of one mastership."""

    def __init__(self, ttl_s: float = CHALLENGE_TTL_S, most: int = MAX_OUTSTANDING) -> None:
        self._ttl_s = ttl_s
        self._most = most
        self._waiting: OrderedDict[str, Challenge] = OrderedDict()
        self._over: OrderedDict[bytes, str] = OrderedDict()

    def __len__(self) -> int:
        return len(self._waiting)

    @property
    def is_full(self) -> bool:
        """Returns whether no further node can be challenged now."""
        return len(self._waiting) >= self._most

    def make(self, challenge: Challenge) -> None:
        """Adds a challenge. It replaces an earlier one of the same node. The caller must check `is_full` first."""
        self.drop(challenge.attester.node)
        self._waiting[challenge.attester.node] = challenge

    def take(self, node: str, link: bytes, nonce: bytes, now_s: float) -> Challenge:
        """Returns the challenge that a statement answers, and removes it. Raises `StatementRefused`. A statement for
        another challenge does not affect the open one.
        """
        waiting = self._waiting.get(node)
        if waiting is None or waiting.nonce != nonce or waiting.link != link:
            raise self._unasked(nonce)
        del self._waiting[node]
        if now_s - waiting.made_s > self._ttl_s:
            self._remember(nonce, "LATE")
            raise self._unasked(nonce)
        self._remember(nonce, "REPLAYED")
        return waiting

    def drop(self, node: str) -> None:
        """Removes a node's challenge, because its link is gone."""
        waiting = self._waiting.pop(node, None)
        if waiting is not None:
            self._remember(waiting.nonce, "LATE")

    def unanswered(self, now_s: float) -> list[str]:
        """Removes the expired challenges, and returns their nodes."""
        ended = []
        while self._waiting:
            node, oldest = next(iter(self._waiting.items()))
            if now_s - oldest.made_s <= self._ttl_s:
                break
            self.drop(node)
            ended.append(node)
        return ended

    def ends_s(self) -> float | None:
        """Returns when the oldest challenge expires, or None if there is none."""
        if not self._waiting:
            return None
        return next(iter(self._waiting.values())).made_s + self._ttl_s

    def clear(self) -> None:
        """Forgets everything. Called when another mastership begins."""
        self._waiting.clear()
        self._over.clear()

    def _unasked(self, nonce: bytes) -> StatementRefused:
        reason = self._over.get(nonce, "UNSOLICITED")
        detail = {
            "REPLAYED": "its challenge was answered before; each is good for one statement",
            "LATE": f"its challenge has ended; each is good for {self._ttl_s:g} s, over one link",
            "UNSOLICITED": "no challenge with its nonce was made for this link",
        }
        return StatementRefused(reason, detail[reason])

    def _remember(self, nonce: bytes, reason: str) -> None:
        self._over[nonce] = reason
        while len(self._over) > MAX_REMEMBERED:
            self._over.popitem(last=False)
