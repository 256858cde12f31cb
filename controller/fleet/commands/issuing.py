"""Validates a new command and builds its records, one for each domain that has targets."""

import hashlib
from collections.abc import Mapping

from controller.fleet.commands.script_results import choose_result_limit
from controller.fleet.state_view import timestamp
from federation.errors import InvalidWrite
from federation.writes.proposal import MAX_EVENT_BYTES
from souverix.internal.v1 import records_pb2
from souverix.scripts import check_request
from souverix.v1 import command_pb2

#: Maximum size of an action. Every target stores the action in its ledger, and may be behind a very slow link.
MAX_ACTION_BYTES = 64 * 1024

#: The action that only controllers send.
INTERNAL_ACTION = "complete_step"

#: Maximum size of a ping payload.
MAX_PING_BYTES = 1024

#: Maximum size of the issuer's reason.
MAX_REASON_BYTES = 1024

DEFAULT_TTL_S = 300
MAX_TTL_S = 30 * 24 * 3600

#: Maximum total size of a command's records. They share a commit, limited to 1 MiB, with other pending writes.
MAX_COMMAND_BYTES = 448 * 1024

#: Space reserved for the other event fields: timestamp, context, term, request ID and principal.
EVENT_OVERHEAD_BYTES = 4 * 1024

#: Length of a command ID in hex digits. 128 bits guard against accidental and deliberate collisions.
ID_DIGITS = 32


def derive_command_id(principal: str, request_id: str) -> str:
    """Derives a command ID from the principal and request ID, so that a retry gets the same ID at any controller."""
    digest = hashlib.sha256()
    for part in (principal.encode(), request_id.encode()):
        digest.update(len(part).to_bytes(4, "big"))
        digest.update(part)
    return digest.hexdigest()[:ID_DIGITS]


def build_command_records(
    request: command_pb2.IssueCommandRequest,
    command_id: str,
    nodes_by_domain: Mapping[str, tuple[str, ...]],
    controller: str,
    now_ms: int,
    traceparent: str = "",
    wait_ms: Mapping[str, int] | None = None,
    *,
    certificate: records_pb2.IssuerCertificate | None = None,
    key_resets: Mapping[str, Mapping[str, int]] | None = None,
) -> dict[str, records_pb2.CommandRecord]:
    """Validates a request and builds one command record per target domain.

    Args:
        request: The client's request.
        command_id: The ID shared by all of the records.
        nodes_by_domain: The IDs of the target nodes, by domain.
        controller: The ID of the issuing controller.
        now_ms: The issue time, in milliseconds since the epoch.
        traceparent: The trace context for the command's later spans, if any.
        wait_ms: The expected delivery delay, by domain. It is added to the default TTL.
        certificate: The issuer's certificate, if any.
        key_resets: `CommandRecord.agent_key_resets`, by domain.

    Raises:
        InvalidWrite: If the request is invalid or the records are too large.
    """
    check_action(request.action)
    for name in ("reason", "override_constraints"):
        if len(getattr(request, name).encode()) > MAX_REASON_BYTES:
            raise InvalidWrite(f"{name} is longer than {MAX_REASON_BYTES} bytes")
    target_count = sum(map(len, nodes_by_domain.values()))
    records = {
        domain: records_pb2.CommandRecord(
            command_id=command_id,
            action=request.action,
            semantics=request.semantics or command_pb2.DELIVERY_SEMANTICS_AT_LEAST_ONCE,
            nodes=nodes,
            issue_time=timestamp(now_ms),
            expire_time=timestamp(now_ms + _resolve_ttl_ms(request, (wait_ms or {}).get(domain, 0))),
            issuing_controller=controller,
            target_count=target_count,
            reason=request.reason,
            traceparent=traceparent,
            override_constraints=request.override_constraints,
            issuer_certificate=certificate,
            agent_key_resets=(key_resets or {}).get(domain),
            max_result_bytes=choose_result_limit(target_count) if request.action.HasField("run_script") else 0,
        )
        for domain, nodes in nodes_by_domain.items()
    }
    if certificate is not None and sum(record.ByteSize() for record in records.values()) > MAX_COMMAND_BYTES:
        # A long lineage would keep a command from reaching a thousand domains. Keep only the original certificate.
        for record in records.values():
            del record.issuer_certificate.renewed_from[:-1]
    sizes = [record.ByteSize() for record in records.values()]
    if max(sizes) > MAX_EVENT_BYTES - EVENT_OVERHEAD_BYTES or sum(sizes) > MAX_COMMAND_BYTES:
        raise InvalidWrite(
            f"command is too large: the action and target IDs total {sum(sizes)} bytes (limit "
            f"{MAX_COMMAND_BYTES} overall, {MAX_EVENT_BYTES - EVENT_OVERHEAD_BYTES} per domain); "
            "split the targets across several commands"
        )
    return records


def check_action(action: command_pb2.Action) -> None:
    """Raises `InvalidWrite` if an action is malformed, too large, or reserved for controllers."""
    kind = action.WhichOneof("action")
    if kind is None:
        action_names = ", ".join(name for name in action.DESCRIPTOR.fields_by_name if name != INTERNAL_ACTION)
        raise InvalidWrite(f"action: exactly one of {action_names} must be set")
    if kind == INTERNAL_ACTION:
        raise InvalidWrite("action.complete_step is reserved for controllers, which use it to decommission nodes")
    if action.ByteSize() > MAX_ACTION_BYTES:
        raise InvalidWrite(f"action is too large: {action.ByteSize()} bytes (limit {MAX_ACTION_BYTES})")
    if len(action.ping.payload.encode()) > MAX_PING_BYTES:
        raise InvalidWrite(f"action.ping.payload is longer than {MAX_PING_BYTES} bytes")
    if kind == "run_script":
        _check_script(action.run_script)


def _check_script(request: command_pb2.RunScript) -> None:
    if not request.script:
        raise InvalidWrite("action.run_script.script is required")
    try:
        check_request(request.script, request.parameters)
    except ValueError as error:
        raise InvalidWrite(f"action.run_script: {error}") from error


def _resolve_ttl_ms(request: command_pb2.IssueCommandRequest, wait_ms: int) -> int:
    if not request.HasField("ttl"):
        return min(DEFAULT_TTL_S * 1000 + wait_ms, MAX_TTL_S * 1000)
    ttl_ms: int = request.ttl.ToMilliseconds()
    if not 0 < ttl_ms <= MAX_TTL_S * 1000:
        raise InvalidWrite("ttl must be positive and at most 30 days", field="ttl")
    return ttl_ms
