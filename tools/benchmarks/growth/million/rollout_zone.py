"""A real zone controller whose agents are scripted, because 10,000 real agents would overload the benchmark's host.

The script commits what the node link commits for a real agent that stores a configuration document: a local event and a
report, in batches of the same size and frequency. The controller's own rollout engine writes everything else.
"""

import asyncio
from functools import partial
from itertools import islice
from unittest import mock

from controller import app
from controller.fleet.assignment.record import find_step_in_progress, read_assignment
from controller.fleet.configuration_drift import compute_configuration_hash
from controller.fleet.dispatch.desired_state import DesiredStates
from controller.fleet.gate.rules import Gate
from controller.main import main
from controller.nodelink.reports import COMMIT_INTERVAL_S, REPORTS_PER_COMMIT
from controller.replica.journal import Journal
from controller.replica.retrying_commits import commit
from controller.rpc.host import Host
from federation.events import aspects
from federation.events.identifiers import Aspect
from federation.state.applied import AppliedCommit
from federation.writes.proposal import Proposal
from souverix.internal.v1.assignment_pb2 import STEP_STATE_UPDATING
from souverix.node.work.local_events import AGENT
from souverix.v1 import node_pb2, observation_pb2
from tools.benchmarks.growth.million import records

#: The component whose configuration document the agents store.
COMPONENT = "app"

#: The records that a node gains when its agent first connects.
_CONNECT_ASPECTS: tuple[Aspect, ...] = (aspects.LINK_STATE, aspects.INVENTORY, aspects.ACTUAL_STATE, aspects.LIFECYCLE)


class ScriptedAgents:
    """Connects each new node of the controller's domain, and applies its steps. Node IDs must end in "-NUMBER"."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self._domain = host.replica.config.controller.domain
        self._changed_nodes: dict[str, None] = {}

    async def run(self, journal: Journal) -> None:
        """Runs until cancelled."""
        with self._host.replica.changes.listen(self._on_commit):
            await self._upload_blobs()
            while True:
                batch = list(islice(self._changed_nodes, REPORTS_PER_COMMIT // 2))
                for subject in batch:
                    del self._changed_nodes[subject]
                if batch:
                    await commit(journal, partial(self._respond, subjects=batch))
                if len(batch) < REPORTS_PER_COMMIT // 2:
                    await asyncio.sleep(COMMIT_INTERVAL_S)

    async def _upload_blobs(self) -> None:
        for number in range(records.IMAGES):
            events = records.build_node(self._domain, number, has_serial=False)
            for blob in events[aspects.INVENTORY].inventory.blobs:
                for digest in [chunk.digest for chunk in blob.chunks] or [blob.digest]:
                    await self._host.blobs.put(digest, records.get_chunk(digest), self._domain)

    def _on_commit(self, applied: AppliedCommit) -> None:
        self._changed_nodes.update(dict.fromkeys(applied.find_changed_nodes(aspects.NODE_SPEC)))
        state = self._host.replica.state
        for subject in applied.find_changed_nodes(aspects.NODE_ASSIGNMENT):
            step = find_step_in_progress(read_assignment(state, self._domain, subject))
            if step is not None and step.state == STEP_STATE_UPDATING:
                self._changed_nodes[subject] = None

    def _respond(self, proposal: Proposal, subjects: list[str]) -> None:
        desired_states = DesiredStates(proposal.state)
        for subject in subjects:
            node = subject.partition("/")[2]
            if report := aspects.ACTUAL_STATE.read(proposal, self._domain, subject):
                self._apply(proposal, desired_states, node, report)
            else:
                self._connect(proposal, node)

    def _connect(self, proposal: Proposal, node: str) -> None:
        events = records.build_node(self._domain, int(node.rpartition("-")[2]), has_serial=False)
        events[aspects.ACTUAL_STATE].actual_state.stores_documents = True
        for aspect in _CONNECT_ASPECTS:
            body = getattr(events[aspect], aspect)
            proposal.write(self._domain, f"nodes/{node}", aspect, body, principal=f"node:{node}")

    def _apply(
        self, proposal: Proposal, desired_states: DesiredStates, node: str, report: node_pb2.ActualState
    ) -> None:
        gate = Gate(proposal.state, lambda *_: (), proposal.wall_ms, has_links=True)
        desired = desired_states.maintained_state(self._domain, node, gate).apply
        target = desired.components[COMPONENT]
        config_hash = compute_configuration_hash(target.document)
        del report.components[1:]
        report.components.add(
            name=COMPONENT,
            is_unmanaged=True,
            configuration=target.document,
            config_hash=config_hash,
            configuration_was_declared=True,
            applied_spec_digest=target.spec_digest,
        )
        report.policy, report.policy_version = desired.policy, desired.policy_version
        event = observation_pb2.LocalEvent(
            program=AGENT,
            severity=observation_pb2.EVENT_SEVERITY_INFO,
            type="configuration_applied",
            text=COMPONENT,
            values={"component": COMPONENT, "config_hash": config_hash},
        )
        for time in (report.report_time, report.last_applied_time):
            time.FromMilliseconds(proposal.wall_ms)
        subject, principal = f"nodes/{node}", f"node:{node}"
        proposal.write(self._domain, subject, aspects.LOCAL_EVENT, event, principal=principal)
        proposal.write(self._domain, subject, aspects.ACTUAL_STATE, report, principal=principal)


def install(host: Host) -> None:
    """Runs the scripted agents on the leader."""
    host.run_on_leader(ScriptedAgents(host))


if __name__ == "__main__":
    with mock.patch.object(app, "assemble", partial(app.assemble, features=(*app.FEATURES, install))):
        main()
