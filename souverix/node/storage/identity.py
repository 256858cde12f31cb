"""A node's identity across restarts: its key, its source id, its domain, and the highest fence it has met.

The private key never leaves the state directory. Fences are compared in `fence`, not here.
"""

from __future__ import annotations

import secrets
from contextlib import closing
from pathlib import Path

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from souverix.agent.v1.nodelink_pb2 import Fence
from souverix.node.storage.statedir import Database, open_to_read
from souverix.v1.node_pb2 import KnownGoodState

SOURCE_BYTES = 6
"""Random bytes in a source id, so that two state directories of one node never have the same one.

They are few, because the event of each report carries them to every level, and they cannot be compressed.
"""


def stored_agent_key(state_dir: Path) -> Ed25519PrivateKey | None:
    """Returns the agent's key, also while the agent runs; None if it has made none. Raises StateDirUnusable."""
    if not (state_dir / "agent.db").exists():
        return None
    with closing(open_to_read(state_dir)) as database:
        rows = database.rows("SELECT private_key FROM node")
    return Ed25519PrivateKey.from_private_bytes(rows[0]["private_key"]) if rows else None


class Identity:
    """One node's identity. `source` names the numbering of its reports; a new source means that it began again at 1.

    Methods that change it are durable on return, and raise StateUnavailable.
    """

    def __init__(self, database: Database, node: str) -> None:
        self.node = node
        self._database = database
        if not database.number("SELECT count(*) FROM node WHERE node = ?", node):
            database.write(
                "INSERT INTO node (node, source, private_key) VALUES (?, ?, ?)",
                node,
                secrets.token_hex(SOURCE_BYTES),
                Ed25519PrivateKey.generate().private_bytes_raw(),
            )
        row = database.node(node)
        self._key = Ed25519PrivateKey.from_private_bytes(row["private_key"])
        self.public_key = self._key.public_key().public_bytes_raw()
        self.source: str = row["source"]
        self.domain: str = row["domain"]
        self.fence = None if row["fence"] is None else Fence.FromString(row["fence"])

    def sign(self, message: bytes) -> bytes:
        """Sign a message with the node's key: Ed25519, 64 bytes."""
        return self._key.sign(message)

    def store_fence(self, fence: Fence) -> None:
        """Store the highest fence met."""
        self._database.change_node(self.node, fence=fence.SerializeToString())
        self.fence = fence

    def store_domain(self, domain: str) -> None:
        """Store the domain that the node lives in, as the controller says."""
        if domain != self.domain:
            self._database.change_node(self.node, domain=domain)
            self.domain = domain

    def store_linked_program(self, program: str) -> None:
        """Store which program of this node has reached its controller last."""
        if program != self._database.node(self.node)["linked_program"]:
            self._database.change_node(self.node, linked_program=program)

    def count_refused_frame(self) -> None:
        """Count a frame that came with a lower fence, or not from the controller."""
        refused = self._database.node(self.node)["frames_refused"]
        self._database.change_node(self.node, frames_refused=refused + 1)

    def reported_inventory(self) -> bytes | None:
        """The change digest of the last inventory put in the backlog, or None."""
        digest: bytes | None = self._database.node(self.node)["inventory_digest"]
        return digest

    def reported_firmware(self) -> str:
        """The firmware version in the last inventory put in the backlog. Empty: none was, or it had no version."""
        return self._database.node(self.node)["firmware_version"] or ""

    def store_reported_inventory(self, digest: bytes, firmware_version: str) -> None:
        """Store the change digest and the firmware version of an inventory that was put in the backlog."""
        self._database.change_node(
            self.node, inventory_digest=digest, firmware_version=firmware_version
        )

    def reported_state(self) -> str:
        """The fingerprint of the last state put in the backlog (`reported_state.py`). Empty: none was."""
        return self._database.node(self.node)["reported_state"] or ""

    def known_good(self) -> KnownGoodState | None:
        """The last good state put in the backlog, or None."""
        stored = self._database.node(self.node)["known_good"]
        return KnownGoodState.FromString(stored) if stored else None

    def store_reported_state(self, fingerprint: str, good: KnownGoodState | None) -> None:
        """Store the fingerprint of a state that was put in the backlog, and the last good state."""
        stored = None if good is None else good.SerializeToString()
        self._database.change_node(self.node, reported_state=fingerprint, known_good=stored)

    def renew_source(self) -> None:
        """Take a new source id, because the numbering of reports begins again.

        The controller may have lost earlier reports. So the next look at the node reports everything.
        """
        source = secrets.token_hex(SOURCE_BYTES)
        self._database.change_node(
            self.node, source=source, inventory_digest=None, reported_state=None
        )
        self.source = source
