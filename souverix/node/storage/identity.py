"""A node's persistent identity: its agent key, source ID, domain, and the highest fence seen.

The private key never leaves the state directory. Fences are compared in `souverix.node.link`.
"""

import secrets
from contextlib import closing
from pathlib import Path

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from souverix.agent.v1.nodelink_pb2 import Fence
from souverix.node.storage.statedir import Database, open_read_only
from souverix.v1.node_pb2 import KnownGoodState

SOURCE_BYTES = 6
"""Number of random bytes in a source ID, which distinguishes different state directories of the same node.

The ID is short because it is incompressible and is replicated upstream with every report.
"""


def read_agent_key(state_dir: Path) -> Ed25519PrivateKey | None:
    """Reads the agent key, even while the agent is running. Returns None if there is none. Raises StateDirUnusable."""
    if not (state_dir / "agent.db").exists():
        return None
    with closing(open_read_only(state_dir)) as database:
        rows = database.rows("SELECT private_key FROM node")
    return Ed25519PrivateKey.from_private_bytes(rows[0]["private_key"]) if rows else None


class AgentIdentity:
    """One node's identity. `source` identifies its report sequence, and changes whenever the numbering restarts at 1.

    Changes are durable when the method returns. Methods raise StateUnavailable on a disk error.
    """

    def __init__(self, database: Database, node: str) -> None:
        self.node = node
        self._database = database
        if not database.query_int("SELECT count(*) FROM node WHERE node = ?", node):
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
        self._fence_issuer: str | None = row["fence_issuer"]

    def sign(self, message: bytes) -> bytes:
        """Signs a message with the agent key and returns the 64-byte Ed25519 signature."""
        return self._key.sign(message)

    def store_fence(self, fence: Fence) -> None:
        """Stores the highest leader fencing token that the node has seen."""
        self._database.update_node(self.node, fence=fence.SerializeToString(), fence_issuer=self._fence_issuer)
        self.fence = fence

    def set_issuer(self, domain: str, generations: tuple[int, ...]) -> None:
        """Names the domain and CA generations of the node certificate, and forgets a fence from an earlier issuer.

        The node accepts only the issuer's controller, so an earlier issuer's fence protects nothing. It could also lock
        the node out: a domain that enrolls the node without knowing its history starts again at placement epoch 1,
        and a stolen controller can send any fence. The change is stored with the next fence.
        """
        issuer = "/".join((domain, *map(str, generations)))
        if self._fence_issuer not in (None, issuer):
            self.fence = None
        self._fence_issuer = issuer

    def store_domain(self, domain: str) -> None:
        """Stores the node's domain as reported by the controller."""
        if domain != self.domain:
            self._database.update_node(self.node, domain=domain)
            self.domain = domain

    def store_linked_program(self, program: str) -> None:
        """Records which agent installation most recently connected to the controller."""
        if program != self._database.node(self.node)["linked_program"]:
            self._database.update_node(self.node, linked_program=program)

    def count_rejected_frame(self) -> None:
        """Increments the count of frames rejected because of a stale fencing token or failed authentication."""
        rejected_count = self._database.node(self.node)["frames_refused"]
        self._database.update_node(self.node, frames_refused=rejected_count + 1)

    def get_reported_inventory(self) -> bytes | None:
        """Returns the change digest of the last inventory added to the backlog, or None."""
        digest: bytes | None = self._database.node(self.node)["inventory_digest"]
        return digest

    def get_reported_firmware(self) -> str:
        """Returns the firmware version in the last inventory added to the backlog, or "" if there is none."""
        return self._database.node(self.node)["firmware_version"] or ""

    def store_reported_inventory(self, digest: bytes, firmware_version: str) -> None:
        """Stores the change digest and firmware version of an inventory that was added to the backlog."""
        self._database.update_node(self.node, inventory_digest=digest, firmware_version=firmware_version)

    def reported_state(self) -> str:
        """Returns the fingerprint of the last state added to the backlog, or "" if there is none."""
        return self._database.node(self.node)["reported_state"] or ""

    def known_good(self) -> KnownGoodState | None:
        """Returns the last known-good state added to the backlog, or None."""
        serialized_state = self._database.node(self.node)["known_good"]
        return KnownGoodState.FromString(serialized_state) if serialized_state else None

    def store_reported_state(self, fingerprint: str, known_good: KnownGoodState | None) -> None:
        """Stores the fingerprint of a state that was added to the backlog, and the last known-good state."""
        serialized_state = None if known_good is None else known_good.SerializeToString()
        self._database.update_node(self.node, reported_state=fingerprint, known_good=serialized_state)

    def renew_source(self) -> None:
        """Generates a new source ID, which tells the controller that report sequence numbers restart at 1.

        The controller may have lost earlier reports, so the full state and inventory are reported again.
        """
        source = secrets.token_hex(SOURCE_BYTES)
        self._database.update_node(self.node, source=source, inventory_digest=None, reported_state=None)
        self.source = source
