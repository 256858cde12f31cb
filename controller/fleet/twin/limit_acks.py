"""Tracks whether a domain's published gauges can be trusted against its current value limits.

A controller holds back the gauges that cross none of the limits that it knows, so its silence says nothing about any
other limit. After applying new limits and publishing the affected reports, it writes one `limit_ack` event per domain.
That event is in the same stream as the reports, so no peer applies it before them.
"""

from collections.abc import Iterable
from itertools import filterfalse
from typing import Final

from controller.fleet.domain_rules import path_to
from controller.fleet.revisions.history import REVISION_ASPECTS, histories_in
from controller.fleet.state_view import StateView, get_authority_table
from controller.fleet.twin.value_limits import DomainLimits
from federation.events.aspects import EXISTENCE, LIMIT_ACK, STREAM_REVOKED, TIMESTAMP_CAP
from federation.events.identifiers import Key
from federation.state.applied import AppliedCommit
from souverix.internal.v1.records_pb2 import LimitAck

#: The aspects that can change a policy's limits, or which of its concurrent values wins.
_INPUT_ASPECTS: Final = REVISION_ASPECTS | {EXISTENCE, TIMESTAMP_CAP, STREAM_REVOKED}


def limit_ack_key(domain: str) -> Key[LimitAck]:
    """Returns the key of a domain's acknowledgement."""
    return Key(domain, f"limit-acks/{domain}", LIMIT_ACK)


def may_change_limits(applied: AppliedCommit) -> bool:
    """Returns whether a commit can have changed the value limits or the controller of any domain."""
    return applied.authority_changed or any(key.aspect in _INPUT_ASPECTS for key in applied.non_node_keys())


class LimitAcks:
    """Compares value limits with their acknowledgements. A long-lived instance needs `on_commit`."""

    def __init__(self, state_view: StateView) -> None:
        self._state_view = state_view
        #: By the domain that declares the limits, so that a policy is read once however many domains inherit it.
        self._digests: dict[str, bytes] = {}
        #: The domains that `is_awaited` has found to have no unacknowledged limits.
        self._acknowledged: set[str] = set()

    def invalidate(self) -> None:
        """Clears the cached limits."""
        self._digests.clear()
        self._acknowledged.clear()

    def on_commit(self, applied: AppliedCommit) -> None:
        """Drops the cached results that a commit can have changed."""
        if may_change_limits(applied):
            self.invalidate()
        self._acknowledged.difference_update(key.domain for key in applied.select_keys(LIMIT_ACK))

    def exclude_acknowledged(self, domains: Iterable[str]) -> list[str]:
        """Returns `domains` without those that are already known to have no unacknowledged limits."""
        return list(filterfalse(self._acknowledged.__contains__, domains))

    def find_holder(self, domain: str) -> str | None:
        """Returns the controller that holds back a domain's gauges, or None if the root serves the domain."""
        controllers = get_authority_table(self._state_view).controllers_on_path(domain)
        return controllers[0] if len(controllers) > 1 else None

    def compute_digest(self, domain: str) -> bytes:
        """Returns the digest of a domain's own and inherited limits, which is empty if there are none."""
        digest = b""
        for owner in path_to(self._state_view, domain):
            if owner not in self._digests:
                self._digests[owner] = DomainLimits(histories_in(self._state_view, owner)).digest
            digest += self._digests[owner]
        return digest

    def read_acknowledged(self, domain: str) -> bytes:
        """Returns the digest of the limits that a domain has acknowledged, which is empty if there are none."""
        write = self._state_view.winner(limit_ack_key(domain))
        return b"" if write is None else write.body().limits_digest

    def is_awaited(self, domain: str, reader: str) -> bool:
        """Returns whether the controller `reader` may lack gauges that violate a domain's limits."""
        if domain in self._acknowledged or self.find_holder(domain) in (None, reader):
            return False
        digest = self.compute_digest(domain)
        if digest and digest != self.read_acknowledged(domain):
            return True
        self._acknowledged.add(domain)
        return False
