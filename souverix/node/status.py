"""Reads a state directory, and formats it for `souverix-node status`. Works while an agent runs."""

from __future__ import annotations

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
from souverix.node.storage.statedir import Database, Row, open_to_read
from souverix.node.version import PROGRAM
from souverix.payloads.limited_link import read_usage
from souverix.trust.files import TrustFiles
from souverix.v1 import command_pb2

NEWEST_COMMANDS = 5
"""Commands shown for each node, newest first."""

_NOT_RUNNING = "no agent runs with this state directory"

Status = dict[str, object]


def read_status(state_dir: Path) -> list[Status]:
    """The state of each node, in values that JSON can represent.

    Raises StateDirUnusable, StateUnavailable, SecretUnreadable.
    """
    usage = read_usage(state_dir)
    shared = {
        "link": link_status(state_dir).message,
        "uplink": usage._asdict() if usage.day else None,
        "keys": _keys(state_dir),
        "secrets_key": NodeSecrets(state_dir).key_id(),
    }
    database = open_to_read(state_dir)
    try:
        rows = database.rows("SELECT * FROM node ORDER BY node")
        return [{**_status(database, row), **shared} for row in rows]
    finally:
        database.close()


def problem_in(state_dir: Path) -> str:
    """Why the agent of this installation has not come up; empty if it runs, and has reached its controller once.

    `link_status` tells about an outage later on. Raises StateDirUnusable, StateUnavailable.
    """
    database = open_to_read(state_dir)
    try:
        linked = {row["linked_program"] for row in database.rows("SELECT linked_program FROM node")}
    finally:
        database.close()
    if not is_running(state_dir):
        return _NOT_RUNNING
    return "" if PROGRAM in linked else f"{PROGRAM} has not reached a controller yet"


def link_status(state_dir: Path) -> LinkStatus:
    """How the link stands now, as the running agent tells."""
    if not is_running(state_dir):
        return LinkStatus(False, _NOT_RUNNING)
    unknown = "the link is unknown: the agent does not answer; it is starting, or hangs"
    return query_link_status(state_dir) or LinkStatus(False, unknown)


def is_running(state_dir: Path) -> bool:
    """Whether a process holds the lock. Trying to get it could keep an agent from starting."""
    if not (state_dir / "lock").exists():
        return False
    inode = str((state_dir / "lock").stat().st_ino)
    locks = (line.split() for line in Path("/proc/locks").read_text().splitlines())
    return any("FLOCK" in fields and fields[-3].split(":")[-1] == inode for fields in locks)


def lines(status: Status) -> list[str]:
    """One node's status as lines of text."""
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


def _keys(state_dir: Path) -> str:
    if key_file := query_key_file(state_dir):
        return diagnose_key(key_file).message
    joined = TrustFiles.in_directory(state_dir / "tls").key
    return diagnose_key(joined).message if joined.exists() else "none known"


def _status(database: Database, row: Row) -> Status:
    node = row["node"]
    config = fence = None
    if row["fence"] is not None:
        fence = format_fence(nodelink_pb2.Fence.FromString(row["fence"]))
    if documents := ", ".join(json.loads(row["documents"] or "[]")):
        config = f"{documents}, applied {timestamp(row['config_time_us']).ToJsonString()}"
    states = database.rows("SELECT state FROM command WHERE node = ?", node)
    counts = Counter(command["state"] for command in states)
    ledger = {state.lower(): counts[state] for state in EntryState}
    ledger["unacknowledged"] = database.number(
        "SELECT COUNT(*) FROM command WHERE node = ? AND result IS NOT NULL AND acknowledged = 0",
        node,
    )
    return {
        "node": node,
        "source": row["source"],
        "domain": row["domain"],
        "fence": fence,
        "frames_refused": row["frames_refused"],
        "backlog": {
            "waiting": database.number("SELECT COUNT(*) FROM report WHERE node = ?", node),
            "acknowledged": row["acknowledged"],
            "numbered": row["numbered"],
            "superseded": row["superseded"],
        },
        "ledger": ledger,
        "config": config,
        "newest_commands": _newest_commands(database, node),
    }


def _newest_commands(database: Database, node: str) -> list[str]:
    rows = database.rows(
        "SELECT command_id, state, result FROM command WHERE node = ? ORDER BY entry DESC LIMIT ?",
        node,
        NEWEST_COMMANDS,
    )
    text_lines = []
    for row in rows:
        ended = row["state"]
        if row["result"] is not None:
            result = nodelink_pb2.CommandResult.FromString(row["result"])
            state = command_pb2.DeliveryState.Name(result.state).removeprefix("DELIVERY_STATE_")
            ended = f"{state} {result.error_message}".rstrip()
        text_lines.append(f"{row['command_id']}  {ended}")
    return text_lines
