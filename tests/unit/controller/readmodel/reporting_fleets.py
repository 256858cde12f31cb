"""Random fleets whose nodes mostly report small changes, and trigger every column-based attention check."""

from datetime import UTC, datetime
from itertools import product
from typing import Any

from google.protobuf.descriptor import FieldDescriptor

from controller.fleet.lifecycle.stages import LifecycleStage
from controller.fleet.state_view import timestamp
from federation.events.aspects import (
    ACTUAL_STATE,
    ATTESTATION,
    ATTESTATION_POLICY,
    DROPPED_REPORTS,
    LIFECYCLE,
    SUPPLY_POLICY,
)
from federation.events.identifiers import Aspect
from souverix.v1 import artifact_pb2, attestation_pb2, lifecycle_pb2, node_pb2, observation_pb2
from tests.unit.controller.readmodel.fleets import DOMAINS, VERSIONS, RandomFleet

#: How far a time may be from the present, in milliseconds. Some are close to the limit for clocks.
_OFFSETS_MS = (0, 0, -400_000, 119_500, 120_400, 120_900, 400_000)


class ReportingFleet(RandomFleet):
    """A fleet whose nodes are in two domains, so that their attention items are grouped."""

    def __init__(self, seed: int, nodes: int) -> None:
        super().__init__(seed, nodes, DOMAINS[1:3])
        #: The report before the last one, by subject.
        self._earlier: dict[str, node_pb2.ActualState] = {}
        self._changes_policy_next = False

    def step(self) -> None:
        """Writes one random commit."""
        rng = self.rng
        if self._changes_policy_next:
            self._changes_policy_next = False
            self.change_policy()
            return
        if not self.homes or rng.random() < 0.4:
            super().step()
            return
        self.controller.now_ms += rng.randrange(1, 30_000)
        subject = rng.choice(list(self.homes))
        kind = rng.choice(["report"] * 12 + ["link"] * 3 + ["attestation", "dropped", "rules", "alike"])
        if kind == "report":
            self.change_report(subject)
        elif kind == "alike":
            self._make_alike()
        elif kind == "rules":
            self._change_rules()
        else:
            self._write(subject, *getattr(self, f"_{kind}")())

    def _make_alike(self) -> None:
        """Gives all nodes the same declaration and report, so that they share a comparison with the next policy."""
        values = self._desired(), self._report()
        for subject, (aspect, body) in product(self.homes, values):
            self._write(subject, aspect, body)
        self._changes_policy_next = True

    def change_report(self, subject: str) -> None:
        """Repeats the last report with one field changed, or reverts to the report before it."""
        last = ACTUAL_STATE.read(self.state, self.homes[subject], subject) or self._report()[1]
        report = node_pb2.ActualState()
        report.CopyFrom(last)
        choice = self.rng.random()
        if choice < 0.2:
            report = self._earlier.get(subject, report)
        elif choice < 0.35:
            report.report_time.CopyFrom(self._time())
        elif choice < 0.5 and report.components:
            self._change_field(report.components[0], "values")
        else:
            self._change_field(report.runtime if choice < 0.7 else report)
        self._earlier[subject] = last
        self._write(subject, ACTUAL_STATE, report, unconfirmed=False)

    def _change_field(self, message: Any, name: str = "") -> None:
        """Changes a field at any depth. Fields come from the schema, so new ones are covered automatically."""
        rng, fields = self.rng, message.DESCRIPTOR.fields_by_name
        field = fields[name or rng.choice(sorted(fields))]
        value, inner = getattr(message, field.name), field.message_type
        if rng.random() < 0.15 or (inner is None and field.is_repeated):
            message.ClearField(field.name)
        elif inner is None:
            setattr(message, field.name, self._scalar(field))
        elif inner.name == "Timestamp":
            value.CopyFrom(self._time())
        elif inner.name == "Struct":
            value["a"] = rng.randrange(3)
        elif inner.GetOptions().map_entry:
            end = datetime.fromtimestamp(self._time().seconds + 700, UTC).isoformat()
            value.update({"peers": str(rng.randrange(4)), "certificate_end": end})
        elif field.is_repeated:
            self._change_field(rng.choice([*value]) if value else value.add())
        else:
            self._change_field(value)

    def _scalar(self, field: Any) -> Any:
        if field.enum_type is not None:
            return self.rng.choice(sorted(field.enum_type.values_by_number))
        by_type = {FieldDescriptor.TYPE_STRING: VERSIONS, FieldDescriptor.TYPE_BYTES: (b"", b"a")}
        is_flag = field.type == FieldDescriptor.TYPE_BOOL
        return self.rng.choice((False, True) if is_flag else by_type.get(field.type, range(30)))

    def _time(self) -> Any:
        return timestamp(self.controller.now_ms + self.rng.choice(_OFFSETS_MS))

    def _report(self) -> tuple[Aspect, Any]:
        aspect, report = super()._report()
        if self.rng.random() < 0.5:
            report.change_time.CopyFrom(self._time())
        if report.components and self.rng.random() < 0.4:
            state = self.rng.choice(node_pb2.UpdateState.values())
            report.components[0].updates.add(state=state, update_time=self._time())
            if state == node_pb2.UPDATE_STATE_FAILED:
                report.components[0].verification.rejected.reject_time.CopyFrom(self._time())
        return aspect, report

    def _lifecycle(self) -> tuple[Aspect, Any]:
        stage = self.rng.choice([LifecycleStage.ACTIVE] * 8 + [LifecycleStage.DEGRADED] * 3 + [*LifecycleStage])
        return LIFECYCLE, lifecycle_pb2.LifecycleState(phase=stage.phase, state=stage.state, expire_time=self._time())

    def _attestation(self) -> tuple[Aspect, Any]:
        name = self.rng.choice(["VERIFIED", "VERIFIED", "FAILED", "EXPIRED", "UNKNOWN"])
        return ATTESTATION, attestation_pb2.NodeAttestation(
            state=f"INTEGRITY_STATE_{name}", transition_time=self._time(), expire_time=self._time()
        )

    def _dropped(self) -> tuple[Aspect, Any]:
        return DROPPED_REPORTS, observation_pb2.DroppedReports(invalid=1, last_time=self._time())

    def _change_rules(self) -> None:
        rng = self.rng
        mode: Any = rng.choice(artifact_pb2.EnforcementMode.values())
        pinned = ["agent.program"] if rng.random() < 0.8 else []
        rules: list[tuple[Aspect, Any]] = [
            (SUPPLY_POLICY, artifact_pb2.SupplyPolicySpec(enforcement=mode)),
            *[(ATTESTATION_POLICY, attestation_pb2.AttestationPolicySpec(pinned_registers=pinned))] * 2,
        ]
        domain, (aspect, body) = rng.choice(DOMAINS), rng.choice(rules)
        self.controller.submit(lambda p: p.write(domain, f"domains/{domain}", aspect, body, principal="user:a"))
