"""Calls write methods and checks their audit entries and field annotations."""

from typing import Any

from google.protobuf.message_factory import GetMessageClass

from controller.auth.methods import API_MODULES, READ_METHODS
from souverix.v1 import audit_pb2
from tests.unit.controller.field_behavior import check_output_only, check_required
from tools.lab.stubs import Stub

METHODS = {
    method.name: method
    for module in API_MODULES
    if module.DESCRIPTOR.package == "souverix.v1"
    for service in module.DESCRIPTOR.services_by_name.values()
    for method in service.methods
}
READS = METHODS.keys() & {name.rpartition("/")[2] for name in READ_METHODS}
#: These methods carry or replay events or files, and change no value themselves.
WITHOUT_VALUES = {"ExportBackup", "ExportBundle", "ImportBundle", "ReplayLog"}
REPLICA_METHODS = {"DeleteReplica"}


class Auditor:
    """Calls methods, and checks each call's audit entry."""

    def __init__(self, stub: Stub) -> None:
        self.stub = stub
        self.checked: set[str] = set()

    async def call(self, method: str, why: str = "", /, **fields: Any) -> Any:
        described = METHODS[method]
        request = GetMessageClass(described.input_type)(**fields)
        metadata = [("souverix-principal", "user:operator"), ("souverix-client", "console")]
        if why and "reason" in described.input_type.fields_by_name:
            request.reason = why
        else:
            metadata.append(("souverix-reason", why))

        async def send(message: Any) -> Any:
            sent = iter([message]) if described.client_streaming else message
            call = getattr(self.stub, method)(sent, metadata=tuple(metadata))
            return [reply async for reply in call] if described.server_streaming else await call

        if method not in READS:
            await check_required(send, request)
            await check_output_only(send, request)
        return await send(request)

    async def __call__(self, method: str, verb: str, change: str, /, **fields: Any) -> Any:
        """Calls a method, and checks its audit entry. `change` is a substring of "FIELD: OLD -> NEW"."""
        why = f"reason for {method} {verb}"
        reply = await self.call(method, why, **fields)
        record = (await self.call("ListAuditEntries", action=verb, principal="operator")).entries[0].record
        if spec_reason := getattr(fields.get("spec"), "reason", ""):
            why += f"; {spec_reason}"
        assert (record.principal, record.justification) == ("user:operator", why)
        assert record.origin == audit_pb2.AUDIT_ORIGIN_DECLARED_CONSOLE
        assert record.outcome == audit_pb2.AUDIT_OUTCOME_ALLOWED
        assert "/" in record.resource
        if "name" in fields and not fields["name"].startswith("conflicts/"):
            assert record.resource == fields["name"]
        changes = [
            f"{field_change.field}: {field_change.old_value} -> {field_change.new_value}"
            for field_change in record.changes
        ]
        assert method in WITHOUT_VALUES or any(change in entry for entry in changes)
        self.checked.add(method)
        return reply
