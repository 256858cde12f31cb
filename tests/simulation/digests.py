"""Checks that state digests raise no false alarm, and that they verify a fleet at rest (part of I1)."""

from collections.abc import Collection, Hashable

from federation.events.identifiers import Lane, StreamId
from federation.state.applied import AppliedCommit
from federation.state.digests import Section
from federation.state.state import FederationState
from federation.sync.link_scope import LinkScope
from federation.sync.settings import PeerRole
from federation.sync.verification import DigestHistory, PeerVerification
from tests.simulation.world import InvariantViolated


class SeenDigests:
    """The digests that all replicas had after every commit, which are far more than peers ever exchange."""

    def __init__(self) -> None:
        self._sums: dict[Hashable, tuple[str, dict[int, int]]] = {}

    def check_commit(
        self, state: FederationState, applied: AppliedCommit, pruned_events: Collection[tuple[StreamId, int]]
    ) -> None:
        """Raises `InvariantViolated` if another state had different sums at the same position.

        Replaying a pruned log passes old positions without their values, so only equally pruned logs are compared here.
        """
        if not state.validity.is_final:
            return
        for section in {Section(stream.domain, stream.lane) for stream in applied.streams}:
            if section.lane is Lane.AUDIT:
                continue
            pruned = frozenset(
                (stream, sequence) for stream, sequence in pruned_events if (stream.domain, stream.lane) == section
            )
            position = state.digests.compute_position(state, section)
            sums = state.digests.compute_sums(state, section)
            other, other_sums = self._sums.setdefault((section, position, pruned), (state.controller, sums))
            if sums != other_sums:
                aspects = sorted({aspect for aspect, _ in sums.items() ^ other_sums.items()})
                raise InvariantViolated(
                    "I1",
                    f"{state.controller} and {other} have different digests of event types {aspects} "
                    f"at the same position of {section}",
                )


def compare_states(
    parent: FederationState, parent_domain: str, child: FederationState, child_domain: str
) -> tuple[PeerVerification, PeerVerification]:
    """Sends a child its parent's report, and returns the verdicts of the parent and the child."""
    downstream = LinkScope(parent, parent_domain, parent.controller, PeerRole.CHILD, child.controller, child_domain)
    upstream = LinkScope(child, child_domain, child.controller, PeerRole.PARENT, parent.controller, parent_domain)
    at_parent, at_child = (PeerVerification(DigestHistory(state), lambda: None) for state in (parent, child))
    at_child.receive_from_bundle(upstream, at_parent.build_bundle_report(downstream, 1), (), 1, 1)
    return at_parent, at_child


def check_peers_verify(parent: FederationState, parent_domain: str, child: FederationState, child_domain: str) -> None:
    """Raises `InvariantViolated` unless a child finds that every section in its parent's report matches."""
    at_parent, at_child = compare_states(parent, parent_domain, child, child_domain)
    for section in at_parent.verdicts | at_child.verdicts:
        verdict = at_child.verdicts.get(section)
        if verdict is None or not verdict.serial or verdict.mismatch:
            raise InvariantViolated("I1", f"{child.controller} cannot verify {section} against its parent: {verdict}")
