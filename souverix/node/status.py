"""Reads and formats a state directory for `souverix-node status`. Safe to use while the agent is running."""

import json
from collections import Counter
from pathlib import Path

from souverix.agent.v1 import nodelink_pb2
from souverix.node.clock import timestamp
from souverix.node.key_status import diagnose_key
from souverix.node.link.fences import format_fence
from souverix.node.link.link_status import LinkStatus
from souverix.node.link.status_socket import query_key_file, query_link_status
from souverix.node.storage.ledger import EntryState
from souverix.node.storage.node_secrets import NodeSecrets
from souverix.node.storage.statedir import Database, Row, open_read_only
from souverix.node.version import PROGRAM
from souverix.payloads.limited_link import read_usage
from souverix.trust.files import TrustFiles
from souverix.v1 import command_pb2

MAX_COMMANDS_SHOWN = 5
"""Number of recent commands to show for each node."""

_NOT_RUNNING = "no agent is running with this state directory"

NodeStatus = dict[str, object]


def read_status(state_dir: Path) -> list[NodeStatus]:
    """Returns each node's status as JSON-serializable values.

    Raises StateDirUnusable, StateUnavailable, SecretUnreadable.
    """
    usage = read_usage(state_dir)
    common_fields = {
        "link": link_status(state_dir).message,
        "uplink": usage._asdict() if usage.day else None,
        "keys": _describe_keys(state_dir),
        "secrets_key": NodeSecrets(state_dir).key_id(),
    }
    database = open_read_only(state_dir)
    try:
        rows = database.rows("SELECT * FROM node ORDER BY node")
        return [{**_read_node_status(database, row), **common_fields} for row in rows]
    finally:
        database.close()


def find_startup_problem(state_dir: Path) -> str:
    """Returns why the installed agent has not started, or "" if it is running and has connected at least once.

    Use `link_status` to detect later outages. Raises StateDirUnusable, StateUnavailable.
    """
    database = open_read_only(state_dir)
    try:
        linked_programs = {row["linked_program"] for row in database.rows("SELECT linked_program FROM node")}
    finally:
        database.close()
    if not is_running(state_dir):
        return _NOT_RUNNING
    return "" if PROGRAM in linked_programs else f"agent {PROGRAM} has not connected to a controller yet"


def link_status(state_dir: Path) -> LinkStatus:
    """Returns the link status reported by the running agent."""
    if not is_running(state_dir):
        return LinkStatus(False, _NOT_RUNNING)
    unknown = "link status unknown: the agent is not responding; it may be starting or stuck"
    return query_link_status(state_dir) or LinkStatus(False, unknown)


def is_running(state_dir: Path) -> bool:
    """Returns whether a process holds the state directory lock.

    This reads /proc/locks, because trying to acquire the lock could prevent an agent from starting.
    """
    if not (state_dir / "lock").exists():
        return False
    inode = str((state_dir / "lock").stat().st_ino)
    locks = (line.split() for line in Path("/proc/locks").read_text().splitlines())
    return any("FLOCK" in fields and fields[-3].split(":")[-1] == inode for fields in locks)


def format_status(status: NodeStatus) -> list[str]:
    """Formats one node's status as lines of text."""
    result = []
    for name, value in status.items():
        if isinstance(value, dict):
            value = "  ".join(f"{key} {entry}" for key, entry in value.items())
        if isinstance(value, list):
            result += [f"  {name.replace('_', ' '):<18} {entry}" for entry in value]
        elif name == "node":
            result.append(str(value))
        else:
            result.append(f"  {name.replace('_', ' '):<18} {value or '-'}")
    return result


def _describe_keys(state_dir: Path) -> str:
    if key_file := query_key_file(state_dir):
        return diagnose_key(key_file).message
    default_key_file = TrustFiles.in_directory(state_dir / "tls").key
    return diagnose_key(default_key_file).message if default_key_file.exists() else "none found"


def _read_node_status(database: Database, row: Row) -> NodeStatus:
    node = row["node"]
    config = fence = None
    if row["fence"] is not None:
        fence = format_fence(nodelink_pb2.Fence.FromString(row["fence"]))
    if documents := ", ".join(json.loads(row["documents"] or "[]")):
        config = f"{documents}, applied {timestamp(row['config_time_us']).ToJsonString()}"
    states = database.rows("SELECT state FROM command WHERE node = ?", node)
    counts = Counter(command["state"] for command in states)
    command_counts = {state.lower(): counts[state] for state in EntryState}
    command_counts["unacknowledged"] = database.query_int(
        "SELECT COUNT(*) FROM command WHERE node = ? AND state = 'FINISHED' AND acknowledged = 0", node
    )
    return {
        "node": node,
        "source": row["source"],
        "domain": row["domain"],
        "fence": fence,
        "frames_rejected": row["frames_refused"],
        "backlog": {
            "waiting": database.query_int("SELECT COUNT(*) FROM report WHERE node = ?", node),
            "acknowledged": row["acknowledged"],
            "numbered": row["numbered"],
            "superseded": row["superseded"],
        },
        "ledger": command_counts,
        "config": config,
        "newest_commands": _get_newest_commands(database, node),
    }


def _get_newest_commands(database: Database, node: str) -> list[str]:
    rows = database.rows(
        "SELECT command_id, state, result FROM command WHERE node = ? ORDER BY entry DESC LIMIT ?",
        node,
        MAX_COMMANDS_SHOWN,
    )
    text_lines = []
    for row in rows:
        summary = row["state"]
        if row["result"] is not None:
            result = nodelink_pb2.CommandResult.FromString(row["result"])
            state = command_pb2.DeliveryState.Name(result.state).removeprefix("DELIVERY_STATE_")
            summary = f"{state} {result.error_message}".rstrip()
        text_lines.append(f"{row['command_id']}  {summary}")
    return text_lines
