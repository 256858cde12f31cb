"""Requests and returns the permits for the desired states of grouped nodes.

The rules are in `controller/fleet/dispatch/permits.py`.
"""

import time
from collections.abc import Iterator
from functools import partial
from typing import Final

from controller.fleet.dispatch.desired_state import DesiredStates, MaintainedState
from controller.fleet.dispatch.permits import PermitDrafter, is_permit_outdated
from controller.fleet.gate.rules import Gate
from controller.nodelink.link import Link
from controller.nodelink.links import Links
from controller.nodelink.session_states import SessionState
from controller.replica.journal import Journal
from controller.replica.replica import Replica
from controller.replica.retrying_commits import commit
from federation.events.aspects import CHANGE_PERMIT
from federation.state.applied import AppliedCommit
from federation.writes.proposal import Proposal

#: The number of permits per commit. It is small because drafting a commit blocks RPCs.
PERMITS_PER_COMMIT: Final = 16

#: How long a partial batch waits for more permits while other nodes are being evaluated.
MAX_BATCH_DELAY_S: Final = 0.5


def find_running_changes(links: Links, node: str) -> frozenset[str] | None:
    """Implements `FindRunningChanges`."""
    link = links.get(node)
    if link is None or link.session.state is not SessionState.LIVE or link.awaits_first_report:
        return None
    return link.running_changes


class PermitKeeper:
    """Tracks the nodes whose permit must change, and the nodes that wait for their group, for one leadership term."""

    def __init__(self, replica: Replica, links: Links) -> None:
        self._replica, self._links = replica, links
        #: The links whose node needs a permit or can return it, by node ID.
        self.pending: dict[str, Link] = {}
        self._next_commit_s = 0.0
        #: By node ID, the nodes to evaluate again when that node's records change.
        self._waiters: dict[str, set[str]] = {}

    def review(self, link: Link, target: MaintainedState, now_ms: int) -> bool:
        """Adds a grouped node to `pending` if its permit does not suit the changes that it has yet to make.

        Returns whether the node waits for a permit or for its partners.
        """
        changes = target.group_changes or {}
        if is_permit_outdated(self._replica.state, link.domain, link.node, changes, now_ms, link.running_changes):
            self.pending[link.node] = link
        return self._watch_partners(link.node, target) or link.node in self.pending

    def _watch_partners(self, node: str, target: MaintainedState) -> bool:
        """Arranges for a node to be evaluated again when a partner that it waits for changes, if there is one."""
        blockers = [blocker for wait in target.waits if wait.group for blocker in wait.group.blockers]
        for blocker in blockers:
            self._waiters.setdefault(blocker, set()).add(node)
        return bool(blockers)

    def is_due(self, *, is_idle: bool) -> bool:
        """Returns whether to call `commit` now. `is_idle` is whether no other node is about to be reviewed."""
        return bool(self.pending) and (
            is_idle or len(self.pending) >= PERMITS_PER_COMMIT or time.monotonic() >= self._next_commit_s
        )

    async def commit(self, journal: Journal) -> None:
        """Grants or returns the pending permits, as far as the groups allow, and empties `pending`."""
        links, self.pending = list(self.pending.values()), {}
        for start in range(0, len(links), PERMITS_PER_COMMIT):
            if self._replica.nodes.groups.is_ready:
                batch = links[start : start + PERMITS_PER_COMMIT]
                await commit(journal, partial(self._draft, links=batch))
        self._next_commit_s = time.monotonic() + MAX_BATCH_DELAY_S

    def pop_affected(self, applied: AppliedCommit) -> Iterator[str]:
        """Yields the IDs of the nodes whose permit a commit has changed, or whose group may now have room."""
        subjects = [key.subject for key in applied.select_keys(CHANGE_PERMIT)]
        yield from (subject.partition("/")[2] for subject in subjects)
        for subject in (*subjects, *applied.nodes()) if self._waiters else ():
            yield from sorted(self._waiters.pop(subject.partition("/")[2], ()))

    def _draft(self, proposal: Proposal, links: list[Link]) -> None:
        """Evaluates the nodes again, because their records may have changed since `review`."""
        replica = self._replica
        gate = Gate(proposal, replica.nodes.groups.find_nodes, replica.steady_clock.now_ms(), has_links=True)
        desired_states = DesiredStates(proposal)
        drafter = PermitDrafter(proposal, gate, partial(find_running_changes, self._links))
        for link in links:
            target = desired_states.maintained_state(link.domain, link.node, gate)
            if target.group_changes is not None:
                drafter.update(link.domain, link.node, target.group_changes)
                self._watch_partners(link.node, target)
