"""Decides whether a write may carry stamps, with which it merges by field.

Release 0.1.0 ignores stamps, and would pick one whole value where other controllers merge. A write is therefore stamped
only if all its recipients merge by field. One unstamped sibling makes every controller pick a whole value.
"""

from collections.abc import Callable
from typing import Final

from controller.fleet.skew.builds import is_lagging, read_build
from controller.fleet.skew_admission import has_active_controller
from federation.events.aspects import CONTROLLER_BUILD
from federation.state.applied import AppliedCommit
from federation.state.state import FederationState
from souverix.v1.build_pb2 import Build

#: The feature level from which controllers merge by field.
FIELD_MERGE_LEVEL: Final = 2


class StampingCheck:
    """The `may_stamp` of one controller's proposals. Call `on_commit` for every commit that is applied.

    `get_own_build` returns the build of the controller's oldest replica, or None if the replicas are not known yet.
    """

    def __init__(self, state: FederationState, own_domain: str, get_own_build: Callable[[], Build | None]) -> None:
        self._state, self._own_domain, self._get_own_build = state, own_domain, get_own_build
        #: For each domain that was written to, the other controllers' domains on its branch whose build lags.
        self._lagging_domains: dict[str, list[str]] = {}

    def on_commit(self, applied: AppliedCommit) -> None:
        """Drops the cached builds if a commit has changed one of them, or the domain tree."""
        if self._lagging_domains and (applied.authority_changed or applied.select_keys(CONTROLLER_BUILD)):
            self._lagging_domains.clear()

    def __call__(self, domain: str) -> bool:
        """Returns whether all recipients of a domain's events merge by field."""
        state, own_domain = self._state, self._own_domain
        if is_lagging(self._get_own_build() or read_build(state, own_domain), FIELD_MERGE_LEVEL):
            return False
        if domain not in state.authority.records:
            domain = own_domain  # The write creates the domain, somewhere in this controller's subtree.
        if domain not in self._lagging_domains:
            self._lagging_domains[domain] = [
                related
                for related in state.authority.list_related((domain,))
                if related != own_domain
                and state.authority.records[related].controller
                and is_lagging(read_build(state, related), FIELD_MERGE_LEVEL)
            ]
        # Any event of a successor ends a revocation, so this part is not cached.
        return not any(has_active_controller(state, related) for related in self._lagging_domains[domain])
