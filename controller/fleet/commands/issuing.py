"""Checks the request for a new command and creates its facts, one for each domain with targets."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping

from controller.fleet.facts import timestamp
from federation.errors import InvalidWrite
from federation.events.identifiers import is_valid_id
from federation.writes.proposal import MAX_EVENT_BYTES
from souverix.internal.v1 import facts_pb2
from souverix.v1 import command_pb2

#: Largest action. Every node keeps it in its ledger, and it must also pass over the slowest links.
MAX_ACTION_BYTES = 64 * 1024

#: The action that only controllers send.
INTERNAL = "complete_step"

#: Longest payload of a ping.
MAX_PING_BYTES = 1024

#: Longest reason that the issuer can give.
MAX_REASON_BYTES = 1024

#: Longest policy version. The same limit applies where policies are declared.
MAX_VERSION_BYTES = 128

DEFAULT_TTL_S = 300
MAX_TTL_S = 30 * 24 * 3600

#: Largest total size of one command's facts. They share a commit with other pending writes, and a commit has at most 1
#: MiB.
MAX_COMMAND_BYTES = 448 * 1024

#: Space for the other fields of an event: timestamp, context, term, request id, principal.
EVENT_OVERHEAD_BYTES = 4 * 1024

#: Hexadecimal digits of a command's id: 128 bits, so that two commands cannot get the same id by chance or on purpose.
ID_DIGITS = 32


def command_id_of(principal: str, request_id: str) -> str:
    """Returns the id of a command. The same request of the same principal gets the same id at every controller."""
    digest = hashlib.sha256()
    for part in (principal.encode(), request_id.encode()):
        digest.update(len(part).to_bytes(4, "big"))
        digest.update(part)
    return digest.hexdigest()[:ID_DIGITS]


def facts_of(
    request: command_pb2.IssueCommandRequest,
    command_id: str,
    nodes_by_domain: Mapping[str, tuple[str, ...]],
    controller: str,
    now_ms: int,
    traceparent: str = "",
    wait_ms: int = 0,
) -> dict[str, facts_pb2.CommandFact]:
    """Returns one fact for each domain in `nodes_by_domain`, which maps domains to node ids. Raises `InvalidWrite`.
    `traceparent` is the trace context that the later steps of the command join; empty if there is none. `wait_ms` is
    how long schedules keep the command from its last target; the default ttl begins after it.
    """
    check_action(request.action)
    ttl_ms = _ttl_ms(request, wait_ms)
    for name in ("reason", "override_constraints"):
        if len(getattr(request, name).encode()) > MAX_REASON_BYTES:
            raise InvalidWrite(f"{name} is longer than {MAX_REASON_BYTES} bytes")
    total = sum(map(len, nodes_by_domain.values()))
    facts = {
        domain: facts_pb2.CommandFact(
            command_id=command_id,
            action=request.action,
            semantics=request.semantics or command_pb2.DELIVERY_SEMANTICS_AT_LEAST_ONCE,
            nodes=nodes,
            issue_time=timestamp(now_ms),
            expire_time=timestamp(now_ms + ttl_ms),
            issuing_controller=controller,
            target_count=total,
            reason=request.reason,
            traceparent=traceparent,
            override_constraints=request.override_constraints,
        )
        for domain, nodes in nodes_by_domain.items()
    }
    sizes = [fact.ByteSize() for fact in facts.values()]
    if max(sizes) > MAX_EVENT_BYTES - EVENT_OVERHEAD_BYTES or sum(sizes) > MAX_COMMAND_BYTES:
        raise InvalidWrite(
            f"action and target ids together are {sum(sizes)} bytes; at most {MAX_COMMAND_BYTES}, and "
            f"{MAX_EVENT_BYTES - EVENT_OVERHEAD_BYTES} a domain, are allowed: issue the command in parts"
        )
    return facts


def check_action(action: command_pb2.Action) -> None:
    """Rejects an action that no node could carry out. Raises `InvalidWrite`."""
    kind = action.WhichOneof("action")
    if kind is None:
        action_names = ", ".join(
            each for each in action.DESCRIPTOR.fields_by_name if each != INTERNAL
        )
        raise InvalidWrite(f"action: exactly one of {action_names} is to be given")
    if kind == INTERNAL:
        raise InvalidWrite(
            "action.complete_step: only a node's controller sends this, while the node is decommissioned"
        )
    if action.ByteSize() > MAX_ACTION_BYTES:
        raise InvalidWrite(
            f"the action is {action.ByteSize()} bytes; at most {MAX_ACTION_BYTES} are allowed"
        )
    if len(action.ping.payload.encode()) > MAX_PING_BYTES:
        raise InvalidWrite(f"action.ping.payload is longer than {MAX_PING_BYTES} bytes")
    if kind == "run_script" and not action.run_script.script:
        raise InvalidWrite("action.run_script.script is required")
    if kind == "apply_config":
        _check_apply_config(action.apply_config)


def _check_apply_config(apply: command_pb2.ApplyConfig) -> None:
    if not (apply.policy or apply.components):
        raise InvalidWrite("action.apply_config.components is required where no policy is named")
    for name, component in apply.components.items():
        if not name:
            raise InvalidWrite("action.apply_config.components: every component needs a name")
        if not (component.HasField("document") or component.target_version or component.updater):
            raise InvalidWrite(
                f"action.apply_config.components: {name[:80]!r} needs a document, a version or an updater"
            )
    if apply.policy and not is_valid_id(apply.policy):
        raise InvalidWrite(f"action.apply_config.policy {apply.policy[:80]!r} is no id")
    if len(apply.policy_version.encode()) > MAX_VERSION_BYTES:
        raise InvalidWrite(
            f"action.apply_config.policy_version is longer than {MAX_VERSION_BYTES} bytes"
        )
    if apply.policy_version and not apply.policy:
        raise InvalidWrite("action.apply_config.policy_version names no policy")


def _ttl_ms(request: command_pb2.IssueCommandRequest, wait_ms: int) -> int:
    if not request.HasField("ttl"):
        return min(DEFAULT_TTL_S * 1000 + wait_ms, MAX_TTL_S * 1000)
    ttl_ms: int = request.ttl.ToMilliseconds()
    if not 0 < ttl_ms <= MAX_TTL_S * 1000:
        raise InvalidWrite("ttl must be positive and at most 30 days", field="ttl")
    return ttl_ms
