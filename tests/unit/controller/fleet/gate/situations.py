"""Puts a node into each situation that makes changes wait."""

from typing import Any

from controller.fleet.commands.messages import command_from_record
from controller.fleet.gate.changes import ROLLBACKS, Change, ChangeKind, Stage
from controller.fleet.gate.rules import Gate
from controller.fleet.revisions import decisions
from controller.fleet.revisions.brakes import draft_brake, read_brake
from controller.fleet.revisions.history import read_policy_history
from controller.fleet.rollouts.jobs import read_job
from controller.fleet.state_view import timestamp
from federation.events import aspects
from federation.events.identifiers import Lane, StreamId
from federation.state.backlog_holds import BacklogHold
from souverix.formatting import enum_name
from souverix.internal.v1 import records_pb2
from souverix.v1 import artifact_pb2, drift_pb2, job_pb2, lifecycle_pb2, node_pb2
from tests.support.fakes.memory_controller import ROOT
from tests.unit.controller.fleet.assignment.assigned_node import (
    USER,
    V1,
    V2,
    V3,
    component_spec,
    name_of,
    restore,
    site_on_stable_revision,
)

JOB = "domains/a/jobs/reindex"


class Situation:
    """A node that runs 1.0, with a revision for 2.0, a job and a command. A method brings about one reason."""

    def __init__(self) -> None:
        self.site = site = site_on_stable_revision()
        self.revision, self.stage = site.edit(V2), Stage.PROPOSED
        self.command = records_pb2.CommandRecord(command_id="c1", nodes=["n1"], action={"restart": {}})
        site.write(aspects.COMMAND, self.command, "commands/c1")
        site.write(
            aspects.EXISTENCE, records_pb2.Existence(exists=True, time=timestamp(site.root.now_ms)), "jobs/reindex"
        )
        self._write_job()

    def list_reasons(self, kind: ChangeKind) -> list[str]:
        site, state = self.site, self.site.root.state
        change = Change(kind, ("sip",), self.stage if kind is not ChangeKind.EDIT else Stage.PROPOSED)
        step = site.node.record.steps[-1] if change.stage is Stage.RECORDED else None
        if kind is ChangeKind.JOB:
            change = change._replace(source=JOB, job=read_job(state, JOB, "a"), step=step)
        elif kind in (ChangeKind.STEP, ChangeKind.PIN, *ROLLBACKS):
            change = change._replace(source=name_of("base"), revision=self.revision, step=step)
        elif kind is not ChangeKind.EDIT:
            change = change._replace(command=command_from_record("a", self.command, 0))
        waits = Gate(state, lambda *_: ("n1", "n2"), site.root.now_ms).find_waits(site.node, change)
        return [enum_name(drift_pb2.WaitReason.DESCRIPTOR, wait.reason) for wait in waits]

    def _write_job(self, **fields: Any) -> None:
        self.site.write(aspects.JOB, job_pb2.JobSpec(action={"restart": {}}, **fields), "jobs/reindex")

    def _stop(self, *, abort: bool) -> None:
        self.site.control("ABORT" if abort else "PAUSE")
        if job := read_job(self.site.root.state, JOB):
            self._stop_directly(job.rollout, "a", abort=abort)

    def _stop_directly(self, rollout: decisions.RolloutId, domain: str, *, abort: bool) -> None:
        root = self.site.root
        key, body = decisions.draft_stop(
            root.state, rollout, domain, cause="test", reason="", abort=abort, principal=USER, now_ms=root.now_ms
        )
        self.site.submit(lambda proposal: proposal.write(*key, body, principal=USER))

    def _start_step(self) -> None:
        self.site.step()
        self.stage = Stage.RECORDED

    def assignment(self) -> None:
        record = self.site.node.record
        record.required_revisions[name_of("base")] = "9-0badcafe"
        self.site.write(aspects.NODE_ASSIGNMENT, record)

    def approval(self) -> None:
        self.revision = self.site.edit(V3, strategy={"needs_approval": True})
        self._write_job(strategy={"needs_approval": True})

    def abort(self) -> None:
        self._stop(abort=True)

    def pause(self) -> None:
        self.site.edit({"sip": component_spec(port=1)}, "ports", strategy=None)
        self._stop_directly(self.site.history("ports").current.rollout, ROOT, abort=False)
        self._stop(abort=False)

    def brake(self) -> None:
        self.site.edit({"sip": component_spec(port=1)}, "ports", strategy=None)
        brake = read_brake(self.site.root.state, read_policy_history(self.site.root.state, ROOT, "ports", "a"))
        key, body = draft_brake(brake, "test", USER, self.site.root.now_ms)
        self.site.submit(lambda proposal: proposal.write(*key, body, principal=USER))

    def site_lag(self) -> None:
        """The node has arrived with 3.0, which the latest revision declares, but is assigned 1.0 and offered 2.0."""
        self.site.edit(V3)
        self.site.report(V3, was_delivered=True)

    def replacement(self) -> None:
        self._start_step()
        self.site.promote()
        self.site.control("UNDO")
        self.site.write(aspects.EXISTENCE, records_pb2.Existence(exists=False), "jobs/reindex")

    def release(self) -> None:
        self.site.domain = ROOT
        self._publish("2.0")
        self.site.domain = "a"

    def _publish(self, version: str, **fields: Any) -> None:
        artifact = artifact_pb2.ArtifactSpec(component="sip", version=version, digest=f"sha256:{'0' * 64}", **fields)
        self.site.write(aspects.EXISTENCE, records_pb2.Existence(exists=True), "artifacts/sip")
        self.site.write(aspects.ARTIFACT, artifact, "artifacts/sip")

    def restore_hold(self) -> None:
        restore(self.site)
        self.site.report(V3, was_delivered=True)

    def backlog_hold(self) -> None:
        state, origin = self.site.root.state, self.site.root.identity.origin
        spans = {StreamId(domain, origin, lane): range(1, 1000) for domain in (ROOT, "a") for lane in Lane}
        state.backlog_holds = (BacklogHold("link", 1, spans),)

    def guard(self) -> None:
        self._start_step()
        self._publish("3.0", irreversible_reason="new schema")
        self.site.write_report(node_pb2.ActualState(components=[{"name": "sip", "version": "3.0"}]))

    def quarantine(self) -> None:
        self.site.write(aspects.LIFECYCLE, lifecycle_pb2.LifecycleState(phase="LIFECYCLE_PHASE_QUARANTINED"))

    def maintenance(self) -> None:
        lifecycle = lifecycle_pb2.LifecycleState(phase="LIFECYCLE_PHASE_UPDATING", state="MAINTENANCE_SCHEDULED")
        self.site.write(aspects.LIFECYCLE, lifecycle)

    def observe_only(self) -> None:
        self.site.configure(observe_only=True)

    def freeze(self) -> None:
        self.site.configure(freezes=[{"reason": "election", "end_time": timestamp(self.site.root.now_ms + 60_000)}])

    def window(self) -> None:
        self.site.configure(constraints={"maintenance_window": "Sun 02:00-02:01"})

    def constraint(self) -> None:
        self.site.configure(constraints={"requires_online": True})
        self.site.connect("DELAYED")

    def version_skew(self) -> None:
        self.site.configure(constraints=node_pb2.Constraints.FromString(b"\xf8\x7c\x01"))  # Field 1999.

    def offline(self) -> None:
        self.site.connect("DISCONNECTED")

    def other_update(self) -> None:
        self.site.edit({"sip": component_spec(port=1)}, "ports")
        self.site.step("ports")

    def soak(self) -> None:
        self.site.step()
        self.site.report(V2)
        self.revision = self.site.edit(V3)
        self.site.override(sip=component_spec(port=1))

    def failure(self) -> None:
        """The node has lost its record of the failure."""
        self.site.step()
        self.site.report(V1, fell_back=True)
        self.site.report(V1)

    def slot(self) -> None:
        """The node has left observe-only mode with another version than the stable one."""
        self.site.configure(observe_only=True)
        self.site.report(V3, was_delivered=True)
        self.site.configure()

    def group(self) -> None:
        self.site.configure(redundancy_groups={"label": "pair"})
        self.site.override(sip=component_spec(port=1))
        self.site.write(aspects.EXISTENCE, records_pb2.Existence(exists=True), "nodes/n2")
        self.site.write(aspects.PLACEMENT, records_pb2.Placement(domain="a", epoch=1), "nodes/n2")
        for subject in ("nodes/n1", "nodes/n2"):
            self.site.write(aspects.NODE_SPEC, node_pb2.NodeSpec(labels={"pair": "oslo"}), subject)

    def withdrawal(self) -> None:
        self._start_step()
        self.site.control("PAUSE")
        self.site.follow()
