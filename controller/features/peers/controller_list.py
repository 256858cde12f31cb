"""Lists the controllers in the federation that are known to this controller.

Levels and masters-of-record come from the replicated authority records. For leaders, see `leaders.py`.
"""

from collections import defaultdict
from collections.abc import Callable, Mapping

from controller.auth.authorizer import MAX_ID_LENGTH
from controller.auth.caller import Caller
from controller.features.domains.lag_history import Lag
from controller.features.peers.leaders import find_recorded_leader, find_session_leader
from controller.fleet.skew.builds import read_build
from controller.fleet.twin.domain import is_known_domain, tree_sort_key
from controller.fleet.twin.freshness import Freshness
from controller.fleet.twin.hops import hops_between
from controller.fleet.twin.progress import is_revoked
from controller.replica.node_rules import get_current_freshness
from controller.replica.replica import Replica
from controller.rpc.paging import paginate
from controller.rpc.services import ServicePart
from controller.sync.links import Links
from souverix.internal.v1.records_pb2 import PeerLeader
from souverix.v1 import controller_pb2


class ControllerList(ServicePart):
    """Implements ListControllers. `measure_lags` returns the current sync lags by controller ID."""

    def __init__(self, replica: Replica, links: Links, measure_lags: Callable[[], Mapping[str, Lag]]) -> None:
        super().__init__(replica)
        self._links = links
        self._measure_lags = measure_lags

    async def list_controllers(
        self, request: controller_pb2.ListControllersRequest, caller: Caller
    ) -> controller_pb2.ListControllersResponse:
        """Returns a page of the controllers whose domains the caller may read.

        Raises `JournalClosed` on a standby, which has no sync sessions, and `InvalidWrite` for invalid paging fields.
        """
        self._replica.require_leader()
        controllers = self._visible_controllers(caller)
        reply: controller_pb2.ListControllersResponse = paginate(request, sorted(controllers), controllers.get)
        self._fill_leaders(reply)
        self._fill_lags(reply)
        is_visible = self._replica.authorizer.build_visibility_predicate(caller)
        for controller in reply.controllers:
            if verification := self._links.verifier.describe(controller.id, is_visible):
                controller.verification.CopyFrom(verification)
            build = self._replica.controller_build if controller.current else read_build(self._state, controller.domain)
            if build is not None:
                controller.build.CopyFrom(build)
        return reply

    def _visible_controllers(self, caller: Caller) -> dict[str, controller_pb2.Controller]:
        """Returns the controllers visible to the caller, keyed so that parents sort before their children."""
        state, is_visible = self._state, self._replica.authorizer.build_visibility_predicate(caller)
        records = {
            domain: record
            for domain, record in state.authority.records.items()
            if is_visible(domain) and is_known_domain(state, domain)
        }
        domains_by_controller = defaultdict(list)
        for domain in sorted(records, key=lambda domain: tree_sort_key(state, domain)):
            domains_by_controller[records[domain].master_of_record].append(domain)
        controllers = [
            controller_pb2.Controller(
                id=record.controller,
                domain=domain,
                level=record.level,
                revoked=is_revoked(state, record.controller),
                master_of_record_domains=domains_by_controller[record.controller],
            )
            for domain, record in records.items()
            if record.controller and state.authority.find_domain_served_by(record.controller) == domain
        ]
        # A controller receives its own authority record with its first sync.
        if state.authority.get_record(self._own_domain) is None and is_visible(self._own_domain):
            controllers.append(controller_pb2.Controller(id=state.controller, domain=self._own_domain))
        return {tree_sort_key(state, controller.domain): controller for controller in controllers}

    def _fill_leaders(self, reply: controller_pb2.ListControllersResponse) -> None:
        """Sets the log backend, leader and lease of this controller and the connected ones."""
        config, freshness = self._replica.config, get_current_freshness(self._replica)
        for controller in reply.controllers:
            if controller.id == config.controller.id:
                controller.current = True
                controller.log_kind = config.log.kind
                controller.leader = config.controller.replica
                ttl_s = self._replica.lease_ttl_s
            elif (leader := self._find_leader(controller, freshness)) is not None:
                controller.log_kind = leader.log_kind[:MAX_ID_LENGTH]
                controller.leader = leader.replica[:MAX_ID_LENGTH]
                ttl_s = leader.lease_ttl_s
            else:
                continue
            if ttl_s:
                controller.lease_ttl.FromSeconds(ttl_s)

    def _find_leader(self, controller: controller_pb2.Controller, freshness: Freshness) -> PeerLeader | None:
        """Returns another controller's leader, or None unless every link to that controller is up."""
        hops = hops_between(self._state.authority, self._own_domain, controller.domain)
        if len(hops) <= 1:
            return find_session_leader(self._links, controller.id)
        if freshness.unreachable_domains([controller.domain]):
            return None
        return find_recorded_leader(self._state, hops[-1])

    def _fill_lags(self, reply: controller_pb2.ListControllersResponse) -> None:
        lags = self._measure_lags()
        for controller in reply.controllers:
            if controller.id in lags:
                controller.sync_lag.FromSeconds(lags[controller.id].behind_s)
