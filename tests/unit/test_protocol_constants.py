"""The format versions, tags and limits in docs/design/sync-protocol.md are those of the code."""

import math
import re
from pathlib import Path

from controller.eventlog import port
from controller.eventlog.encoding import encode_head
from controller.eventlog.etcd_layout import KeyLayout
from controller.features.peers import bundles
from controller.sync import forwarded_writes
from controller.sync.content import blobs
from federation.events import chain, clock
from federation.rules import acceptance, key_proofs, root_key_rotation
from federation.state import batch_applier, late_returns
from federation.storage import retention
from federation.sync import bundle_forks, comparison, fork_search, grants, handshake, outbox, settings, verification
from federation.sync.link import transport
from federation.writes import proposal, receive
from souverix.formats.bundle import layout

#: The page as one line, so that a statement may be wrapped anywhere.
SPECIFICATION = " ".join((Path(__file__).parents[2] / "docs" / "design" / "sync-protocol.md").read_text().split())

DAY_S = 86_400
ETCD_KEYS = KeyLayout("PREFIX")
HEAD = encode_head(port.Head(0, port.EMPTY_HASH, bytes(port.NONCE_BYTES)))
BUNDLE_HEADER = layout.header(0)

SIGNATURE_TAGS = (
    chain.CHAIN_TAG,
    chain.SIGNATURE_TAG,
    chain.GENESIS_TAG,
    key_proofs.ENDORSEMENT_TAG,
    root_key_rotation.ENDORSEMENT_TAG,
    root_key_rotation.ACCEPTANCE_TAG,
    layout.MANIFEST_TAG,
)


def size(size_bytes: int) -> str:
    """Writes a size in the largest unit that divides it."""
    for unit, unit_bytes in (("GiB", 1024**3), ("MiB", 1024**2), ("KiB", 1024)):
        if size_bytes % unit_bytes == 0:
            return f"{size_bytes // unit_bytes} {unit}"
    return f"{size_bytes} bytes"


def seconds(duration_ms: int) -> str:
    return f"{duration_ms / 1000:g} seconds"


STATEMENTS = (
    # Format versions.
    f"head = {HEAD[0]:#04x} ‖",
    f'volume = "{BUNDLE_HEADER[:7].decode()}" ‖ {BUNDLE_HEADER[7]:#04x} ‖',
    f"The current protocol version is {handshake.VERSIONS[0]}.",
    # Events and keys.
    f"followed by an {chain.EPOCH_BYTES}-byte *writer epoch*",
    f"a random {chain.EPOCH_NONCE_BYTES}-byte nonce",
    f"An event is limited to {size(proposal.MAX_EVENT_BYTES)}.",
    f"reject batches larger than {size(receive.MAX_BATCH_BYTES)}.",
    f"a chain of at most {root_key_rotation.MAX_ROTATIONS} entries",
    f"for {late_returns.RETURN_PERIOD_MS / 1000 / DAY_S:g} days after its restore",
    # Validation and merge.
    f"limit of {size(receive.MAX_UNAPPLIED_BYTES)} of unapplied events, or {receive.MAX_BLOCKED_STREAMS:,} streams",
    f"the stream's next {batch_applier.MAX_LOOKAHEAD_EVENTS:,} events",
    f"raise a term by more than 2^{math.log2(acceptance.MAX_TERM_STEP):g},",
    f"shifted left by {clock.COUNTER_BITS} bits",
    f"more than {clock.MAX_AHEAD_MS} ms ahead",
    # Log storage.
    f"Commits are limited to {size(port.MAX_COMMIT_BYTES)},",
    f"The initial hash is {port.HASH_BYTES} zero bytes. The nonce is {port.NONCE_BYTES} random bytes",
    f"commits are stored at `{ETCD_KEYS.commits_prefix.decode()}OFFSET`",
    f"The key `{ETCD_KEYS.leadership.decode()}` is bound",
    f"checks the fencing token and `{ETCD_KEYS.head.decode()}`",
    # Sessions.
    f"in pages of {comparison.POSITIONS_PER_FRAME:,}.",
    f"shares at most {comparison.MAX_HELLO_POSITIONS} streams",
    f"grants {size(handshake.CREDIT_BYTES)} of credit",
    f"a heartbeat at least every {seconds(settings.HEARTBEAT_MS)}.",
    f"Frames of up to {size(transport.SMALL_FRAME_BYTES)} share a packet.",
    f"neither {size(transport.MAX_FRAME_BYTES)} nor {transport.MAX_EXPANSION} times the compressed size",
    f"limits frames of events to about {size(outbox.PART_BYTES)} until",
    f"requests up to {blobs.MAX_IN_FLIGHT} missing chunks",
    f"The `via` field lists at most {forwarded_writes.MAX_HOPS} controllers",
    # Verification and repair.
    f"at least {seconds(verification.MIN_GAP_MS)} apart",
    f"in frames of {verification.DOMAINS_PER_FRAME} domains",
    f"up to {fork_search.POINTS_PER_QUERY} positions in each of up to {fork_search.STREAMS_PER_QUERY} streams",
    f"exceed {grants.MAX_GRANT_BATCHES} batches or {size(grants.MAX_GRANT_BYTES)},",
    f"copies up to {size(bundle_forks.MAX_FORK_BYTES)} of each affected stream",
    f"there are fewer than {retention.MAX_JOINED_EVENTS:,}.",
    # Bundles.
    f"| Signed manifest | {size(layout.MAX_MANIFEST_BYTES)} |",
    f"| Uncompressed segment | {size(layout.MAX_CONTENT_BYTES)} |",
    f"| Segments per volume | {layout.MAX_SEGMENTS:,} |",
    f"| Volumes per export | {layout.MAX_VOLUMES:,} |",
    f"| Imported volume | {size(bundles.MAX_VOLUME_BYTES)} |",
    f"| Key endorsements per manifest | {key_proofs.MAX_ENDORSEMENTS:,} |",
    f"| Validity period | {bundles.MAX_VALIDITY_S / DAY_S:g} days |",
)


def test_the_specification_states_the_constants_of_the_code() -> None:
    assert [statement for statement in STATEMENTS if statement not in SPECIFICATION] == []


def test_the_specification_has_exactly_the_signature_tags_of_the_code() -> None:
    specified = {f"{tag}\0".encode() for tag in re.findall(r'"(souverix[^"]*)\\0"', SPECIFICATION)}
    assert specified == set(SIGNATURE_TAGS)
