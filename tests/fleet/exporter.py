"""Runs a Kafka exporter in a fleet."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

from souverix.export.exporter import Exporter
from souverix.export.main import serve
from souverix.export.port import Topic
from souverix.export.settings import load_settings
from souverix.v1 import audit_pb2, conflict_pb2, node_pb2, policy_pb2, rollout_pb2
from tests.fleet.fleet import TRUST_DOMAIN, Controller, Fleet
from tests.fleet.runtime import Host
from tests.support.fakes.memory_kafka import MemoryKafka
from tests.unit.controller.telemetry.recorded import RecordingTelemetry


class ExporterHost(Host):
    """A running exporter, whose user is enrolled at the exported controller and has a role only there."""

    def __init__(
        self,
        fleet: Fleet,
        kafka: MemoryKafka,
        controller: Controller,
        *,
        role: str = "auditor",
        include_subtree: bool = True,
    ) -> None:
        name = f"export-{len(fleet.hosts)}"
        super().__init__(name, fleet.directory, self._serve, controller)
        self._kafka, self._controller = kafka, controller
        self._include_subtree = include_subtree
        self.prefix = f"{TRUST_DOMAIN}/{controller.name}/"
        self.telemetry = RecordingTelemetry()
        fleet.ctl("--context", name, "auth", "join", controller.create_token("--user", name))
        controller.ctl(f"create role-binding {controller.name} --role {role} --member user:{name}")
        # `souverixctl pki rotation` would update the credentials of all its contexts.
        self.tls_dir = fleet.credentials_of(name).rename(fleet.directory / name)
        self.settings_file.touch()
        settings = {
            "domain": controller.name,
            "include_subtree": include_subtree,
            "controller.addresses": [controller.address],
            "controller.server_name": controller.server_name,
            "controller.tls": str(self.tls_dir),
            "kafka.brokers": ["kafka.example:9093"],
        }
        fleet.launch(self, settings)

    async def _serve(self, settings_file: Path) -> None:
        await serve(Exporter(load_settings(settings_file), self._kafka.connect), self.telemetry)

    @property
    def is_active(self) -> bool:
        return list(self.telemetry.gauges["souverix.export.active"]()) == [(1,)]

    @property
    def lag_s(self) -> dict[str, float]:
        readings = self.telemetry.gauges["souverix.export.lag"]()
        return {attributes[0]: lag_s for lag_s, *attributes in readings}

    def read_counter(self, name: str) -> float:
        return sum(reading[0] for reading in self.telemetry.values[f"souverix.export.{name}"])

    def read_state(self, topic: Topic) -> dict[str, bytes]:
        """Returns the current value of each of this exporter's keys, by resource name."""
        return {
            key.removeprefix(self.prefix): record.value or b""
            for key, record in self._kafka.compact(topic).items()
            if key.startswith(self.prefix)
        }

    def read_audit(self, message: str = "AuditEntry") -> list[bytes]:
        return [
            record.value or b""
            for record in self._kafka.list_records(Topic.AUDIT)
            if record.key.startswith(self.prefix) and ("ce_type", f"souverix.v1.{message}") in record.headers
        ]

    def assert_mirrors_api(self, lost_entries: Sequence[bytes] = ()) -> None:
        """Compares the topics with the API. `lost_entries` were exported before a restore."""
        api = self._controller.api
        query: dict[str, Any] = {
            "domain": self._controller.name,
            "include_subtree": self._include_subtree,
            "page_size": 1000,
        }
        nodes = api.ListNodes(node_pb2.ListNodesRequest(view="NODE_VIEW_FULL", **query)).nodes
        policies = api.ListPolicies(policy_pb2.ListPoliciesRequest(**query)).policies
        rollouts = api.ListRollouts(rollout_pb2.ListRolloutsRequest(**query)).rollouts
        conflicts = api.ListConflicts(conflict_pb2.ListConflictsRequest(**query)).conflicts
        for topic, resources, field in (
            (Topic.NODES, nodes, "spec"),
            (Topic.POLICIES, policies, "spec"),
            (Topic.ROLLOUTS, rollouts, "name"),
            (Topic.CONFLICTS, conflicts, "state"),
        ):
            exported = self.read_state(topic)
            assert set(exported) == {resource.name for resource in resources}
            for resource in resources:
                copy = resource.FromString(exported[resource.name])
                assert getattr(copy, field) == getattr(resource, field)

        def canonical(value: bytes) -> bytes:
            return audit_pb2.AuditEntry.FromString(value).SerializeToString(deterministic=True)

        entries = api.ListAuditEntries(audit_pb2.ListAuditEntriesRequest(**query)).entries
        expected = [*lost_entries, *(entry.SerializeToString() for entry in entries)]
        assert sorted(map(canonical, self.read_audit())) == sorted(set(map(canonical, expected)))
