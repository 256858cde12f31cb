"""Pushes desired state to nodes without a command: edits, rollout steps and drift repairs.

A node receives its desired state when its session is unlocked and whenever that state changes.
`controller/fleet/dispatch/desired_state.py` builds the content. Key rotations are sent along with it.
"""

import asyncio
from collections.abc import Callable, Iterator
from copy import deepcopy

from controller.fleet.assignment.redundancy_groups import read_permit
from controller.fleet.assignment.report import read_latest_report
from controller.fleet.dispatch.desired_state import DesiredStates, MaintainedState
from controller.fleet.dispatch.permits import find_recheck_ms
from controller.fleet.gate import rules
from controller.fleet.held_reports import has_report_from
from controller.fleet.state_view import set_time
from controller.fleet.supply.config_files import add_labels
from controller.fleet.supply.pin_rotations import collect_pin_rotations
from controller.nodelink.link import Link
from controller.nodelink.links import Links
from controller.nodelink.permits import PermitKeeper
from controller.nodelink.planned_updates import PlannedApply, record_planned_updates
from controller.nodelink.session_states import SessionState
from controller.pki.secret_delivery import SecretDelivery
from controller.replica.journal import Journal
from controller.replica.recovery import POLL_INTERVAL_S
from controller.replica.replica import Replica
from controller.scheduling.work_queue import WorkQueue
from controller.telemetry import catalogue
from federation.events.aspects import (
    ACTUAL_STATE,
    AUTHORITY,
    EXISTENCE,
    INVENTORY,
    LINK_STATE,
    TIMESTAMP_CAP,
    WRAPPED_SECRET_KEY,
)
from federation.events.identifiers import Aspect
from federation.state.applied import AppliedCommit
from federation.state.recovery import Action
from souverix.agent.v1 import action_pb2, nodelink_pb2
from souverix.trust.secret_messages import desired_state_digest
from souverix.v1 import drift_pb2

#: Maximum interval between checks of a node with a maintenance window, in case the system clock is adjusted.
MAX_WAIT_S = 600.0

#: Interval between permit requests of a node that waits for its redundancy group, in case no commit wakes it.
PERMIT_RETRY_S = 30.0

#: Aspects that affect the desired state of a single node. Most reports do not, so they are handled separately.
_NODE_ASPECTS: frozenset[Aspect] = rules.NODE_ASPECTS - {ACTUAL_STATE, LINK_STATE}

#: Aspects that affect all nodes in a domain and its subdomains.
_DOMAIN_ASPECTS: frozenset[Aspect] = rules.DOMAIN_ASPECTS | {TIMESTAMP_CAP, AUTHORITY, WRAPPED_SECRET_KEY}

#: Subject prefixes of the resources whose deletion affects desired state.
_DELETABLE_PREFIXES = ("policies/", "artifacts/")


class DesiredStateSender:
    """Sends desired states while this replica is leader."""

    def __init__(self, replica: Replica, links: Links) -> None:
        self._replica = replica
        self._links = links
        self._secrets = SecretDelivery(replica.keys.store, replica.state, replica.config.controller)
        errors = replica.telemetry.instrument(catalogue.RECONCILE_ERRORS)
        self._nodes: WorkQueue[str] = WorkQueue(type(self).__name__, errors)
        self._desired_states = DesiredStates(replica.state)
        self._permits = PermitKeeper(replica, links)
        #: Domains with subtree-wide changes whose nodes have not been enqueued yet.
        self._changed_domains: set[str] = set()
        #: By node, the content of desired states that are only waiting for a maintenance window. The consumer removes
        #: disconnected nodes.
        self.withheld: dict[str, bytes] = {}
        #: Called when a node is added to `withheld`. Set by the consumer.
        self.on_withheld: Callable[[], None] = lambda: None
        #: The nodes whose desired state was last built without the changes of an incomplete backlog.
        self._held_nodes: set[str] = set()

    def link_opened(self, link: Link) -> None:
        """Schedules sending the desired state to a node, provided that its latest report is known."""
        if _is_ready(link):
            link.awaits_desired_state = True
            self._nodes.add(link.node)

    async def run(self, journal: Journal) -> None:
        """Sends desired states until cancelled."""
        self._nodes.clear()
        self.withheld.clear()
        self._permits = PermitKeeper(self._replica, self._links)
        # After an event log rollback, the desired state is stale until recovery completes. No event signals that, so
        # poll.
        while self._replica.recovery.forbids(Action.RECONCILE):  # noqa: ASYNC110
            await asyncio.sleep(POLL_INTERVAL_S)
        with self._replica.changes.listen(self._on_commit):
            self._desired_states = DesiredStates(self._replica.state)
            for link in self._links:
                self.link_opened(link)
            while True:
                to_send, now_ms = [], self._replica.steady_clock.now_ms()
                gate = rules.Gate(
                    self._replica.state, self._replica.nodes.groups.find_known_nodes, now_ms, has_links=True
                )
                for node in self._nodes.pop_due():
                    with self._nodes.attempt(node):
                        node_link, requeue_s = self._links.get(node), None
                        if node_link is not None and _is_ready(node_link):
                            self._send_rotations(node_link)
                            target = self._build_target(node_link, gate)
                            config = _add_deadlines(target) if node_link.supports_start_deadlines else target.apply
                            state = self._replica.state
                            add_labels(state, node_link.domain, f"nodes/{node}", config)
                            self._secrets.add_to(config, node_link)
                            to_send.append((node_link, config))
                            node_link.awaits_report = target.awaits_report
                            node_link.applied_specs = self._read_applied_specs(node_link)
                            self.withheld.pop(node, None)
                            if any(wait.reason == drift_pb2.WAIT_REASON_BACKLOG_HOLD for wait in target.waits):
                                self._held_nodes.add(node)
                            if target.upcoming:
                                self.withheld[node] = target.upcoming
                                self.on_withheld()
                            if target.until_ms is not None:
                                requeue_s = min(MAX_WAIT_S, (target.until_ms - now_ms) / 1000)
                            if target.group_changes is not None:
                                recheck_s = self._review_permit(node_link, target, now_ms)
                                requeue_s = min(recheck_s, MAX_WAIT_S if requeue_s is None else requeue_s)
                        self._nodes.done(node, requeue_s)
                planned_applies = [
                    PlannedApply(link.domain, link.node, desired_config) for link, desired_config in to_send
                ]
                await record_planned_updates(journal, self._replica.state, self._desired_states, planned_applies)
                for link, desired_config in to_send:
                    _send_desired_state(link, desired_config, self._replica.steady_clock.now_ms())
                    link.awaits_desired_state = link.node in self._permits.pending
                if self._permits.is_due(is_idle=self._nodes.is_idle):
                    await self._commit_permits(journal)
                await self._nodes.wait()

    def _build_target(self, link: Link, gate: rules.Gate) -> MaintainedState:
        """Returns the state to send. It is empty if it has a configuration, and the agent has not reported yet.

        The guard protects a component's existing keys only if it knows them. An agent can connect before its first
        report, and the report of another state directory may describe another machine.
        """
        target = self._desired_states.maintained_state(link.domain, link.node, gate)
        has_configuration = any(component.HasField("document") for component in target.apply.components.values())
        if has_configuration and not has_report_from(
            self._replica.state, link.domain, f"nodes/{link.node}", link.source
        ):
            return MaintainedState(action_pb2.ResolvedConfig(), awaits_report=True)
        return target

    def _review_permit(self, link: Link, target: MaintainedState, now_ms: int) -> float:
        """Queues any write that a grouped node's permit needs, and returns the seconds until the next review."""
        is_waiting = self._permits.review(link, target, now_ms)
        recheck_ms = find_recheck_ms(read_permit(self._replica.state, link.domain, link.node), now_ms)
        delay_s = MAX_WAIT_S if recheck_ms is None else (recheck_ms - now_ms) / 1000
        return min(delay_s, PERMIT_RETRY_S) if is_waiting else delay_s

    async def _commit_permits(self, journal: Journal) -> None:
        """Commits the pending permits. A node with a scheduled connection stays connected if it has received one."""
        state, links = self._replica.state, list(self._permits.pending.values())
        earlier_permits = [read_permit(state, link.domain, link.node) for link in links]
        await self._permits.commit(journal)
        for link, earlier_permit in zip(links, earlier_permits, strict=True):
            permit = read_permit(state, link.domain, link.node)
            # The commit of a permit has queued the node again.
            link.awaits_desired_state = permit != earlier_permit

    def _send_rotations(self, link: Link) -> None:
        """Sends the signing key rotations unless the node already has them. Call this before sending any release."""
        if link.pin_rotations is not None:
            rotations, digest = collect_pin_rotations(self._replica.state, link.domain)
            if digest != link.pin_rotations:
                link.pin_rotations = digest
                link.send(nodelink_pb2.ConnectResponse(pin_rotations=rotations))

    def _read_applied_specs(self, link: Link) -> int:
        """Returns a hash of the specs that a node reports as applied, and of the commands that its hooks postpone."""
        report = read_latest_report(self._replica.state, link.domain, f"nodes/{link.node}")
        return hash(
            (*report.applied_specs().items(), *(state.drain.is_for_command for state in report.actual.components))
        )

    def _on_commit(self, applied_commit: AppliedCommit) -> None:
        self._nodes.add_all(self._permits.pop_affected(applied_commit))
        if applied_commit.holds_changed:
            self._nodes.add_all(sorted(self._held_nodes))
            self._held_nodes.clear()
        for key in applied_commit.select_keys(*_NODE_ASPECTS):
            node = key.subject.partition("/")[2]
            if self._links.get(node) is not None:
                self._nodes.add(node)
        for key in applied_commit.select_keys(ACTUAL_STATE, INVENTORY, LINK_STATE):
            link = self._links.get(key.subject.partition("/")[2])
            if link is not None and (link.awaits_report or link.applied_specs != self._read_applied_specs(link)):
                link.awaits_desired_state = True
                self._nodes.add(link.node)
        changed_domains = {key.domain for key in applied_commit.select_keys(*_DOMAIN_ASPECTS)}
        changed_domains |= {key.domain for key in applied_commit.select_resources(_DELETABLE_PREFIXES, EXISTENCE)}
        if changed_domains:
            self._desired_states = DesiredStates(self._replica.state)
            self._changed_domains |= changed_domains
            self._nodes.scan(self._scan_affected_nodes)

    def _scan_affected_nodes(self) -> Iterator[str | None]:
        """Yields the connected nodes in the changed subtrees, and None for every other link that is scanned."""
        tree, changed_domains = self._replica.state.authority, self._changed_domains
        self._changed_domains = set()
        domains = {domain for root in changed_domains for domain in tree.list_subtree(root)}
        for link in self._links:
            yield link.node if link.domain in domains else None


def _is_ready(link: Link) -> bool:
    """Returns whether a node may be sent its desired state, which depends on its latest report."""
    return link.session.state is SessionState.LIVE and not link.awaits_first_report


def _add_deadlines(target: MaintainedState) -> action_pb2.ResolvedConfig:
    """Returns the spec with its deadlines. They are points in time, so its digest stays the same while time passes."""
    if not (target.start_deadlines_ms or target.command_deadlines_ms):
        return target.apply
    config = deepcopy(target.apply)
    for name, deadline_ms in target.start_deadlines_ms.items():
        set_time(config.start_deadlines[name], deadline_ms)
    for command_id, deadline_ms in target.command_deadlines_ms.items():
        set_time(config.command_deadlines[command_id], deadline_ms)
    return config


def _send_desired_state(link: Link, desired_config: action_pb2.ResolvedConfig, now_ms: int) -> None:
    """Sends a node its desired state, unless the node already has it."""
    link.awaits_desired_state = False
    digest = desired_state_digest(desired_config)
    if digest != link.desired_state:
        link.desired_state = digest
        frame = nodelink_pb2.ConnectResponse(desired_state=desired_config)
        if desired_config.start_deadlines or desired_config.command_deadlines:
            set_time(frame.send_time, now_ms)
        link.send(frame)
