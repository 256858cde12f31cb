"""The open attestation challenges.

Each challenge is valid once, for a limited time, and on one link. Times are monotonic seconds.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Final

from controller.fleet.attestation.statement import StatementRefused
from souverix.trust.agent_proofs import Attester
from souverix.v1.attestation_pb2 import MeasuredBoot

#: How long a challenge is valid, in seconds: enough for a slow host that measures itself.
CHALLENGE_TTL_S: Final = 30.0

#: Age up to which a challenge is extended on a slow link. It bounds how old the measurements of a statement can be.
MAX_CHALLENGE_AGE_S: Final = 600.0

#: Most open challenges, one per node. So many statements can arrive at once; verifying one takes well under a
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
    #: Time that was added to its validity.
    extension_s: float = 0.0
    #: The boot whose log the node need not send again. None: there is none.
    known_boot: MeasuredBoot | None = None


class Challenges:
    """All challenges of one leadership."""

    def __init__(self, ttl_s: float = CHALLENGE_TTL_S, capacity: int = MAX_OUTSTANDING) -> None:
        self._ttl_s = ttl_s
        self._capacity = capacity
        self._open: OrderedDict[str, Challenge] = OrderedDict()
        self._closed_reasons: OrderedDict[bytes, str] = OrderedDict()

    def __len__(self) -> int:
        return len(self._open)

    @property
    def is_full(self) -> bool:
        """Returns whether no further node can be challenged now."""
        return len(self._open) >= self._capacity

    def make(self, challenge: Challenge) -> None:
        """Adds a challenge. It replaces an earlier one of the same node. The caller must check `is_full` first."""
        self.drop(challenge.attester.node)
        self._open[challenge.attester.node] = challenge

    def take(self, node: str, link: bytes, nonce: bytes, now_s: float) -> Challenge:
        """Returns the challenge that a statement answers, and removes it. Raises `StatementRefused`. A statement for
        another challenge does not affect the open one.
        """
        challenge = self._open.get(node)
        if challenge is None or challenge.nonce != nonce or challenge.link != link:
            raise self._refusal(nonce)
        del self._open[node]
        if now_s > self._ends_s(challenge):
            self._remember(nonce, "LATE")
            raise self._refusal(nonce)
        self._remember(nonce, "REPLAYED")
        return challenge

    def drop(self, node: str) -> None:
        """Removes a node's challenge, because its link is gone."""
        challenge = self._open.pop(node, None)
        if challenge is not None:
            self._remember(challenge.nonce, "LATE")

    def unanswered(
        self, now_s: float, is_delayed: Callable[[Challenge], bool] = lambda challenge: False
    ) -> list[str]:
        """Removes the expired challenges, and returns their nodes. Those whose answer `is_delayed` are extended."""
        expired_nodes = []
        while self._open:
            node, oldest = next(iter(self._open.items()))
            if now_s <= self._ends_s(oldest):
                break
            age_s = now_s - oldest.made_s
            if age_s + self._ttl_s <= MAX_CHALLENGE_AGE_S and is_delayed(oldest):
                self._open[node] = replace(oldest, extension_s=age_s)
                self._open.move_to_end(node)
                continue
            self.drop(node)
            expired_nodes.append(node)
        return expired_nodes

    def ends_s(self) -> float | None:
        """Returns when the oldest challenge expires, or None if there is none."""
        if not self._open:
            return None
        return self._ends_s(next(iter(self._open.values())))

    def clear(self) -> None:
        """Forgets everything. Called when another leadership begins."""
        self._open.clear()
        self._closed_reasons.clear()

    def _ends_s(self, challenge: Challenge) -> float:
        return challenge.made_s + challenge.extension_s + self._ttl_s

    def _refusal(self, nonce: bytes) -> StatementRefused:
        reason = self._closed_reasons.get(nonce, "UNSOLICITED")
        detail = {
            "REPLAYED": "its challenge was answered before; each is good for one statement",
            "LATE": f"its challenge has ended; each is good for {self._ttl_s:g} s, over one link",
            "UNSOLICITED": "no challenge with its nonce was made for this link",
        }
        return StatementRefused(reason, detail[reason])

    def _remember(self, nonce: bytes, reason: str) -> None:
        self._closed_reasons[nonce] = reason
        while len(self._closed_reasons) > MAX_REMEMBERED:
            self._closed_reasons.popitem(last=False)
