"""An audit export can be verified with only the root public key, and any tampering is detected."""

import hashlib
import io
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any

import pytest
import zstandard

from controller.fleet.audit.entries import write_audit
from controller.pki.signing import Ed25519Signer
from controller.sync.bundle.peers import AUDITOR_PEER
from federation.events.chain import chain_start, extend_chain, sign_chain
from federation.events.codec import stream_from_message, stream_to_message
from federation.events.identifiers import Lane, Origin, StreamId
from federation.rules.root_key_rotation import sign_rotation
from federation.writes.stream_revocation import last_valid_position, streams_in_subtree
from souverix.formats.bundle.audit import AuditReport, ProofStatus, StreamReport, verify_audit
from souverix.formats.bundle.errors import BundleErrorReason, InvalidBundle
from souverix.formats.bundle.layout import AUDITORS, encode_for_signing, header
from souverix.formats.bundle.writer import BundleWriter
from souverix.internal.v1 import bundle_pb2, event_pb2
from souverix.v1 import audit_pb2, signing_key_pb2
from tests.support.fakes.memory_controller import START_MS, MemoryController, child_controller, root_controller
from tests.unit.formats.bundle_files import manifest_of, segments_of

REGION, ZONE = "region-a", "edge-a1"
ZONE_AUDIT = StreamId(ZONE, Origin("edge-a1-control", "1"), Lane.AUDIT)


def note(controller: MemoryController, domain: str, action: str) -> None:
    record = audit_pb2.AuditRecord(principal="user:alice", action=action, outcome=audit_pb2.AUDIT_OUTCOME_ALLOWED)
    controller.submit(lambda p: write_audit(p, record, domain=domain))


class Tree:
    """A root, a region and a zone that wrote audit entries, all of which the root holds."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.root = root_controller()
        self.region = child_controller(self.root, "region-a-control", REGION)
        self.zone = child_controller(self.region, "edge-a1-control", ZONE)
        for number in range(4):
            note(self.root, "global", f"root.{number}")
            note(self.region, REGION, f"region.{number}")
            note(self.zone, ZONE, f"zone.{number}")
        self.settle()

    def settle(self) -> None:
        self.region.receive_from(self.zone)
        self.root.receive_from(self.region)

    @property
    def root_key(self) -> bytes:
        return self.root.root_signer.public_key

    def batches(self) -> list[event_pb2.EventBatch]:
        """Returns the contents of an export by the root, in the order in which they were applied."""
        return [
            batch
            for commit in self.root.commits
            for batch in commit.batches
            if AUDITOR_PEER.scope.is_sent(stream_from_message(batch.stream))
        ]

    def export(
        self,
        batches: Iterable[event_pb2.EventBatch] | None = None,
        by: MemoryController | None = None,
        audience: str = AUDITORS,
        chain: Sequence[signing_key_pb2.RootKeyRotation] | None = None,
    ) -> bytes:
        """Returns an export file. Passing other batches simulates a compromised exporter."""
        by = by or self.root
        head = bundle_pb2.Manifest(
            set_id="0" * 32,
            exporter=by.name,
            exporter_domain=by.identity.domain,
            audience=audience,
            root_chain=by.state.keys.roots.rotations if chain is None else chain,
        )
        head.create_time.FromMilliseconds(START_MS)
        head.expire_time.FromMilliseconds(START_MS + 1)
        writer = BundleWriter(self.directory, head, by.signer)
        for batch in self.batches() if batches is None else batches:
            writer.put_batch(batch)
        [path] = writer.finish()
        data = path.read_bytes()
        path.unlink()
        return data

    def verified(self, data: bytes) -> AuditReport:
        return verify_audit(io.BytesIO(data), self.root_key)

    def rejection_reason(self, data: bytes, root_key: bytes | None = None) -> BundleErrorReason:
        with pytest.raises(InvalidBundle) as exc_info:
            verify_audit(io.BytesIO(data), root_key or self.root_key)
        return exc_info.value.reason


@pytest.fixture
def tree(tmp_path: Path) -> Tree:
    return Tree(tmp_path)


def stream_in(report: AuditReport, stream: StreamId) -> StreamReport:
    return next(entry for entry in report.streams if entry.stream == stream)


def is_of(batch: event_pb2.EventBatch, stream: StreamId) -> bool:
    return stream_from_message(batch.stream) == stream


def test_valid_export_is_verified_from_the_root_key_to_each_event(tree: Tree) -> None:
    read: list[int] = []
    report = verify_audit(io.BytesIO(tree.export()), tree.root_key, read.append)
    assert report.first_failure is None
    assert all(stream.status is ProofStatus.VERIFIED for stream in report.streams)
    audits = {e.stream.domain: e.verified_events for e in report.streams if e.stream.lane is Lane.AUDIT}
    assert audits == {"global": 4, REGION: 4, ZONE: 4}
    assert sum(read) == 12
    assert report.uncovered == []


def test_domains_without_an_audit_stream_are_listed(tree: Tree) -> None:
    tree.region.declare("edge-a2", REGION)
    tree.settle()
    batches = [batch for batch in tree.batches() if not is_of(batch, ZONE_AUDIT)]
    report = tree.verified(tree.export(batches))
    assert report.uncovered == [ZONE, "edge-a2"]


def test_entries_remain_verifiable_after_key_change(tree: Tree) -> None:
    tree.zone.change_key(tree.region)
    note(tree.zone, ZONE, "after")
    tree.settle()
    report = tree.verified(tree.export())
    assert report.first_failure is None
    assert stream_in(report, ZONE_AUDIT).verified_events == 5


def test_only_entries_written_after_a_stream_was_revoked_are_invalid(tree: Tree) -> None:
    state = tree.region.state
    until_now = {
        stream: last_valid_position(state.streams[stream]) for stream in streams_in_subtree(state, tree.zone.name, ZONE)
    }
    note(tree.zone, ZONE, "too late")
    tree.settle()
    tree.region.revoke_controller(tree.zone.name, until_now)
    tree.settle()
    report = tree.verified(tree.export())
    found = stream_in(report, ZONE_AUDIT)
    assert (found.status, found.reason) == (ProofStatus.VOID_AT_END, "STREAM_REVOKED")
    assert (found.verified_events, found.events) == (4, 5)
    assert report.first_failure is None, "it was decided by whom it is for to decide"


def test_verification_fails_with_an_unrelated_root_key(tree: Tree) -> None:
    other = Ed25519Signer.generate().public_key
    assert tree.rejection_reason(tree.export(), other) is BundleErrorReason.ROOT_UNKNOWN
    assert tree.rejection_reason(tree.export(), b"\0" * 32) is BundleErrorReason.ROOT_UNKNOWN


def test_only_roots_in_the_chain_can_verify_an_export(tree: Tree) -> None:
    first = tree.root.root_signer
    second, third = Ed25519Signer.generate(), Ed25519Signer.generate()
    tree.root.rotate_root(second)
    tree.root.rotate_root(third, second)
    note(tree.root, "global", "after")
    data = tree.export()
    for root in (first, second, third):
        report = verify_audit(io.BytesIO(data), root.public_key)
        assert report.first_failure is None
        assert all(stream.status is ProofStatus.VERIFIED for stream in report.streams)
    assert tree.rejection_reason(data, Ed25519Signer.generate().public_key) is BundleErrorReason.ROOT_UNKNOWN


def test_later_root_cannot_verify_an_export_without_the_chain(tree: Tree) -> None:
    new = Ed25519Signer.generate()
    tree.root.rotate_root(new)
    without = tree.export(chain=())
    assert tree.rejection_reason(without, new.public_key) is BundleErrorReason.ROOT_UNKNOWN
    assert verify_audit(io.BytesIO(without), tree.root_key).first_failure is None


def test_chain_not_signed_by_the_root_is_rejected(tree: Tree) -> None:
    new, thief = Ed25519Signer.generate(), Ed25519Signer.generate()
    tree.root.rotate_root(new)
    named = tree.root.state.keys.roots.genesis_hash
    forged = sign_rotation([], named, thief, new)
    forged.old_public_key = tree.root_key
    for chain in ([forged], [*tree.root.state.keys.roots.rotations, forged]):
        assert tree.rejection_reason(tree.export(chain=chain)) is BundleErrorReason.ROOT_CHAIN_INVALID
    of_the_thief = sign_rotation([], named, thief, Ed25519Signer.generate())
    for key in (tree.root_key, new.public_key):
        assert tree.rejection_reason(tree.export(chain=[of_the_thief]), key) is BundleErrorReason.ROOT_UNKNOWN


def test_chain_that_contradicts_the_events_is_detected(tree: Tree) -> None:
    """An exporter with the old root key cannot substitute another successor for the recorded one."""
    tree.root.rotate_root(Ed25519Signer.generate())
    named = tree.root.state.keys.roots.genesis_hash
    fork = sign_rotation([], named, tree.root.root_signer, Ed25519Signer.generate())
    fault = tree.verified(tree.export(chain=[fork])).first_failure
    assert fault is not None
    assert (fault.status, fault.reason) == (ProofStatus.BROKEN, "ROOT_KEY_ROTATION_FORKED")


def test_sync_bundle_is_not_an_audit_export(tree: Tree) -> None:
    assert tree.rejection_reason(tree.export(audience="region-a-control")) is BundleErrorReason.NOT_AN_AUDIT


# Tampering by anyone who holds the file.


def test_every_bit_flip_is_detected(tree: Tree) -> None:
    data = tree.export()
    for place in range(0, len(data), max(1, len(data) // 150)):
        changed = bytearray(data)
        changed[place] ^= 1
        assert tree.rejection_reason(bytes(changed)), place


def test_truncation_and_appended_data_are_detected(tree: Tree) -> None:
    data = tree.export()
    for size in range(0, len(data), max(1, len(data) // 50)):
        assert tree.rejection_reason(data[:size]) in (BundleErrorReason.TRUNCATED, BundleErrorReason.NOT_A_BUNDLE), size
    assert tree.rejection_reason(data + b"\0") is BundleErrorReason.TRAILING_BYTES


def test_stream_cannot_be_dropped_without_the_exporters_key(tree: Tree) -> None:
    batches = [batch for batch in tree.batches() if not is_of(batch, ZONE_AUDIT)]
    stranger = MemoryController(tree.root.name, "global", tree.root.root_signer)
    assert tree.rejection_reason(tree.export(batches, by=stranger)) is BundleErrorReason.KEY_UNKNOWN
    less = tree.export(batches)
    encoded = manifest_of(less).SerializeToString()
    signed = bundle_pb2.SignedManifest(
        manifest=encoded, key_id=tree.root.signer.key_id, signature=stranger.signer.sign(encode_for_signing(encoded))
    ).SerializeToString()
    data = header(len(signed)) + signed + segments_of(less)
    assert tree.rejection_reason(data) is BundleErrorReason.SIGNATURE_INVALID


def test_controller_cannot_sign_for_another_domain(tree: Tree) -> None:
    liar = MemoryController("edge-a1-control", "global", tree.root.root_signer)
    liar.signer = tree.zone.signer
    assert tree.rejection_reason(tree.export(by=liar)) is BundleErrorReason.KEY_UNKNOWN


# A compromised exporter, which can sign anything.


def signed_again(batch: event_pb2.EventBatch, by: Ed25519Signer) -> event_pb2.EventBatch:
    """Returns a first batch with a matching chain hash, signed with the given key."""
    stream = stream_from_message(batch.stream)
    chain_hash = extend_chain(chain_start(stream), batch.events)
    signed = event_pb2.EventBatch(stream=batch.stream, first_sequence=1, events=batch.events)
    signed.signature.CopyFrom(sign_chain(by, stream, len(batch.events), chain_hash))
    return signed


def changed_event(raw: bytes) -> bytes:
    event = event_pb2.Event.FromString(raw)
    event.audit.principal = "user:somebody-else"
    return event.SerializeToString()


def forged_entry(tree: Tree, batches: list[event_pb2.EventBatch]) -> list[event_pb2.EventBatch]:
    """Changes a name in the zone's first entry, and signs it with the exporter's key under the zone's key ID."""
    first = next(batch for batch in batches if is_of(batch, ZONE_AUDIT))
    other = event_pb2.EventBatch(stream=first.stream, first_sequence=1, events=[changed_event(first.events[0])])
    forged = signed_again(other, tree.root.signer)
    forged.signature.key_id = tree.zone.signer.key_id
    return [batch for batch in batches if not is_of(batch, ZONE_AUDIT)] + [forged]


def entry_by_a_key_of_its_own(tree: Tree, batches: list[event_pb2.EventBatch]) -> list[event_pb2.EventBatch]:
    first = next(batch for batch in batches if is_of(batch, ZONE_AUDIT))
    forged = signed_again(
        event_pb2.EventBatch(stream=first.stream, first_sequence=1, events=first.events), Ed25519Signer.generate()
    )
    return [batch for batch in batches if not is_of(batch, ZONE_AUDIT)] + [forged]


def beginning_cut_off(tree: Tree, batches: list[event_pb2.EventBatch]) -> list[event_pb2.EventBatch]:
    first = next(batch for batch in batches if is_of(batch, ZONE_AUDIT))
    return [batch for batch in batches if batch is not first]


def grants_left_out(tree: Tree, batches: list[event_pb2.EventBatch]) -> list[event_pb2.EventBatch]:
    control = {int(Lane.CONTROL)}
    return [batch for batch in batches if not (batch.stream.lane in control and batch.stream.domain == ZONE)]


def carried_over(tree: Tree, batches: list[event_pb2.EventBatch]) -> list[event_pb2.EventBatch]:
    """Presents the region's entries as the zone's."""
    kept = [batch for batch in batches if not is_of(batch, ZONE_AUDIT)]
    region = StreamId(REGION, Origin("region-a-control", "1"), Lane.AUDIT)
    moved = []
    for batch in batches:
        if is_of(batch, region):
            copy = event_pb2.EventBatch.FromString(batch.SerializeToString())
            copy.stream.domain, copy.stream.controller = ZONE, "edge-a1-control"
            moved.append(copy)
    return kept + moved


@pytest.mark.parametrize(
    ("forge", "status", "reason"),
    [
        (forged_entry, ProofStatus.BROKEN, "BATCH_SIGNATURE_INVALID"),
        (entry_by_a_key_of_its_own, ProofStatus.UNVERIFIED, "KEY_UNKNOWN"),
        (beginning_cut_off, ProofStatus.BROKEN, "GAP"),
        (carried_over, ProofStatus.BROKEN, "CHAIN_MISMATCH"),
        (grants_left_out, ProofStatus.UNVERIFIED, "KEY_UNKNOWN"),
    ],
)
def test_compromised_exporter_can_withhold_but_not_forge_entries(
    tree: Tree,
    forge: Callable[[Tree, list[event_pb2.EventBatch]], list[event_pb2.EventBatch]],
    status: ProofStatus,
    reason: str,
) -> None:
    report = tree.verified(tree.export(forge(tree, tree.batches())))
    found = stream_in(report, ZONE_AUDIT)
    assert (found.status, found.reason, found.verified_events) == (status, reason, 0)
    assert report.first_failure is found
    others = [stream for stream in report.streams if stream.stream.domain != ZONE]
    assert all(entry.status is ProofStatus.VERIFIED for entry in others)


def with_batches_changed(tree: Tree, change: Callable[[list[int], Any], None]) -> bytes:
    """Returns an export whose only segment the exporter has rewritten. `change` gets the zone's entry indexes."""
    data = tree.export()
    manifest = manifest_of(data)
    [segment] = manifest.segments
    plain = zstandard.ZstdDecompressor().decompress(segments_of(data))
    content = bundle_pb2.Content.FromString(plain)
    change([n for n, batch in enumerate(content.batches) if is_of(batch, ZONE_AUDIT)], content.batches)
    plain = content.SerializeToString()
    stored = zstandard.ZstdCompressor().compress(plain)
    segment.size, segment.content_size = len(stored), len(plain)
    segment.sha256 = hashlib.sha256(stored).digest()
    encoded = manifest.SerializeToString()
    signed = bundle_pb2.SignedManifest(
        manifest=encoded, key_id=tree.root.signer.key_id, signature=tree.root.signer.sign(encode_for_signing(encoded))
    ).SerializeToString()
    return header(len(signed)) + signed + stored


def test_reordered_batches_are_rejected(tree: Tree) -> None:
    def swap(places: list[int], batches: Any) -> None:
        one = event_pb2.EventBatch.FromString(batches[places[0]].SerializeToString())
        batches[places[0]].CopyFrom(batches[places[1]])
        batches[places[1]].CopyFrom(one)

    assert tree.rejection_reason(with_batches_changed(tree, swap)) is BundleErrorReason.MANIFEST_MISMATCH


def test_gap_in_entries_is_rejected(tree: Tree) -> None:
    def leave_out(places: list[int], batches: Any) -> None:
        del batches[places[1]]

    assert tree.rejection_reason(with_batches_changed(tree, leave_out)) is BundleErrorReason.MANIFEST_MISMATCH


def test_a_zone_cannot_write_entries_of_its_region(tree: Tree) -> None:
    """The zone signs with its own valid key, but for a stream outside its scope."""
    stream = StreamId(REGION, Origin("edge-a1-control", "1"), Lane.AUDIT)
    raw: Any = next(batch for batch in tree.batches() if is_of(batch, ZONE_AUDIT)).events[0]
    batch = event_pb2.EventBatch(stream=stream_to_message(stream), first_sequence=1, events=[raw])
    forged = signed_again(batch, tree.zone.signer)
    report = tree.verified(tree.export([*tree.batches(), forged]))
    found = stream_in(report, stream)
    assert (found.status, found.reason) == (ProofStatus.BROKEN, "OUT_OF_SCOPE")
