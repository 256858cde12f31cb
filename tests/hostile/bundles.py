"""Hostile bundles, sent to a running controller over gRPC. `attack` adds the random mutations.

The controller is a region with none of the zone's events, so that every accepted event is detected.
"""

import hashlib
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import cast

import grpc
import zstandard
from google.protobuf.message import DecodeError
from google.rpc import error_details_pb2
from grpc_status import rpc_status

from controller.pki.signing import Ed25519Signer
from federation.rules.root_key_rotation import sign_rotation
from souverix.formats.bundle.layout import HEADER_BYTES, encode_for_signing, header
from souverix.internal.v1 import bundle_pb2
from souverix.v1 import controller_pb2, node_pb2
from tests.hostile.zone import TIMEOUT_S, export_zone_bundle, read_signing_key
from tools.benchmarks.partitioned_zone import REGION, ZONE, plans, region_from_before
from tools.benchmarks.resident import resident_mib
from tools.lab.federation import LocalFederation
from tools.lab.layout import Setup
from tools.lab.stubs import Stub

PIECE_BYTES = 1024 * 1024

#: Statuses that mean a failure of the server, not a rejection.
FAILED = frozenset({grpc.StatusCode.INTERNAL, grpc.StatusCode.UNKNOWN, grpc.StatusCode.UNAVAILABLE})

#: Decompressed size of a bundle that is a few kilobytes long.
BOMB_BYTES = 256 * 1024 * 1024


@contextmanager
def bundles(directory: Path) -> Iterator[Bundles]:
    """Runs a region, and exports a bundle from its zone."""
    with LocalFederation(directory / "federation", plans("manual"), setup=Setup.PLAINTEXT) as federation:
        genuine = export_zone_bundle(federation)
        with region_from_before(federation), grpc.insecure_channel(federation.address(REGION)) as channel:
            yield Bundles(federation, channel, genuine)


class Bundles:
    """Bundles for the region."""

    def __init__(self, federation: LocalFederation, channel: grpc.Channel, genuine: bytes) -> None:
        self.originals = [genuine]
        self._region = federation.plan(REGION).controller
        self._signer = read_signing_key(federation, ZONE)
        self._pid = federation.processes[f"{REGION}/r1"].pid
        self._bundles = Stub(channel)
        self._streams = Stub(channel)
        self._nodes = Stub(channel)

    def crafted(self) -> Iterator[bytes]:
        """Returns bundles with invalid content, validly signed by the exporter or by another key."""
        genuine = self.originals[0]
        manifest, segments = _manifest_of(genuine), _segments_of(genuine)
        stranger = Ed25519Signer.generate()
        yield _signed(manifest, segments, stranger)
        yield _signed(manifest, segments, stranger, self._signer.key_id)
        for spoil in _SPOILED:
            wrong = bundle_pb2.Manifest()
            wrong.CopyFrom(manifest)
            spoil(wrong)
            yield _signed(wrong, segments, self._signer)
        yield _signed(manifest, segments[:-1], self._signer)
        yield _signed(manifest, segments + b"\0", self._signer)
        yield _signed(manifest, segments[::-1], self._signer)
        bomb = zstandard.ZstdCompressor(level=19).compress(bytes(BOMB_BYTES))
        for declared in (1, 1024 * 1024, BOMB_BYTES):
            wrong = bundle_pb2.Manifest()
            wrong.CopyFrom(manifest)
            del wrong.segments[1:]
            wrong.segments[0].size = len(bomb)
            wrong.segments[0].content_size = declared
            wrong.segments[0].sha256 = _sha256(bomb)
            yield _signed(wrong, bomb, self._signer)
        yield genuine[: HEADER_BYTES - 4] + b"\xff\xff\xff\xff" + genuine[HEADER_BYTES:]
        yield genuine + genuine
        yield b"SVXBNDL"
        yield b""

    def is_same(self, data: bytes, original: bytes) -> bool:
        """Compares the signed content and the signer. Ignores the rest of the file."""
        return _parts(data) == _parts(original)

    def take(self, data: bytes) -> str:
        """Returns the rejection reason, or ACCEPTED if anything was imported."""
        outcome = self._import(data, check_only=False)
        return "ACCEPTED" if outcome == "APPLIED" else outcome

    def is_genuine(self, original: bytes) -> bool:
        """Only checks the file, without importing it."""
        return self._import(original, check_only=True) == "VALID"

    def state(self) -> object:
        """Returns the region's position and chain hash in other controllers' streams, and its nodes (none)."""
        listed = self._streams.ListStreams(controller_pb2.ListStreamsRequest(), timeout=TIMEOUT_S)
        known = self._nodes.ListNodes(node_pb2.ListNodesRequest(), timeout=TIMEOUT_S)
        return (
            [s.SerializeToString() for s in listed.streams if s.stream.controller != self._region],
            [node.name for node in known.nodes],
        )

    def resident_mib(self) -> int:
        """Returns the resident memory of the region's process."""
        return resident_mib(self._pid)

    def _import(self, data: bytes, *, check_only: bool) -> str:
        requests = [
            controller_pb2.ImportBundleRequest(data=data[at : at + PIECE_BYTES], check_only=check_only)
            for at in range(0, len(data), PIECE_BYTES)
        ]
        result = None
        try:
            for reply in self._bundles.ImportBundle(iter(requests), timeout=TIMEOUT_S):
                if reply.HasField("result"):
                    result = reply.result
        except grpc.RpcError as error:
            return _reason_of(error)
        assert result is not None
        return controller_pb2.ImportOutcome.Name(result.outcome).removeprefix("IMPORT_OUTCOME_")


def _reason_of(error: grpc.RpcError) -> str:
    """Returns a call's rejection reason. Raises the error if the server failed."""
    if error.code() in FAILED:
        raise error
    status = rpc_status.from_call(cast(grpc.Call, error))
    for detail in status.details if status is not None else ():
        info = error_details_pb2.ErrorInfo()
        if detail.Unpack(info):
            return str(info.reason)
    raise AssertionError(f"a refusal without a reason: {error}")


def _manifest_of(data: bytes) -> bundle_pb2.Manifest:
    signed = bundle_pb2.SignedManifest.FromString(data[HEADER_BYTES : _end_of_manifest(data)])
    return bundle_pb2.Manifest.FromString(signed.manifest)


def _segments_of(data: bytes) -> bytes:
    return data[_end_of_manifest(data) :]


def _end_of_manifest(data: bytes) -> int:
    return HEADER_BYTES + int.from_bytes(data[HEADER_BYTES - 4 : HEADER_BYTES], "big")


def _parts(data: bytes) -> object:
    try:
        signed = bundle_pb2.SignedManifest.FromString(data[HEADER_BYTES : _end_of_manifest(data)])
    except DecodeError:
        return data
    head = data[: HEADER_BYTES - 4]
    return head, signed.manifest, signed.key_id, signed.signature, _segments_of(data)


def _signed(manifest: bundle_pb2.Manifest, segments: bytes, signer: Ed25519Signer, key_id: str = "") -> bytes:
    encoded = manifest.SerializeToString()
    signed = bundle_pb2.SignedManifest(
        manifest=encoded, key_id=key_id or signer.key_id, signature=signer.sign(encode_for_signing(encoded))
    ).SerializeToString()
    return header(len(signed)) + signed + segments


def _sha256(data: bytes) -> bytes:
    return hashlib.sha256(data).digest()


def _wrong_audience(manifest: bundle_pb2.Manifest) -> None:
    manifest.audience = "region-b-control"


def _wrong_exporter(manifest: bundle_pb2.Manifest) -> None:
    manifest.exporter = "edge-zone-a2-control"


def _wrong_exporter_domain(manifest: bundle_pb2.Manifest) -> None:
    manifest.exporter_domain = "edge-zone-a2"


def _expired(manifest: bundle_pb2.Manifest) -> None:
    manifest.expire_time.FromMilliseconds(1)


def _no_expiry(manifest: bundle_pb2.Manifest) -> None:
    manifest.ClearField("expire_time")


def _no_volume(manifest: bundle_pb2.Manifest) -> None:
    manifest.volume = 0


def _range_beyond(manifest: bundle_pb2.Manifest) -> None:
    manifest.ranges[0].last_sequence += 1


def _range_twice(manifest: bundle_pb2.Manifest) -> None:
    manifest.ranges.append(manifest.ranges[0])


def _range_missing(manifest: bundle_pb2.Manifest) -> None:
    del manifest.ranges[0]


def _wrong_chain_hash(manifest: bundle_pb2.Manifest) -> None:
    manifest.ranges[0].chain_hash = bytes(32)


def _wrong_segment_hash(manifest: bundle_pb2.Manifest) -> None:
    manifest.segments[0].sha256 = bytes(32)


def _oversized_segment(manifest: bundle_pb2.Manifest) -> None:
    manifest.segments[0].size = 2**32 - 1


def _encrypted(manifest: bundle_pb2.Manifest) -> None:
    manifest.encryption.recipient_key_id = "0" * 16


def _foreign_roots(manifest: bundle_pb2.Manifest) -> None:
    manifest.root_chain.append(sign_rotation([], bytes(32), Ed25519Signer.generate(), Ed25519Signer.generate()))


def _roots_unsigned(manifest: bundle_pb2.Manifest) -> None:
    _foreign_roots(manifest)
    manifest.root_chain[0].endorsement = bytes(64)


def _oversized_root_chain(manifest: bundle_pb2.Manifest) -> None:
    _foreign_roots(manifest)
    manifest.root_chain.extend([manifest.root_chain[0]] * 10_000)


_SPOILED = (
    _foreign_roots,
    _roots_unsigned,
    _oversized_root_chain,
    _wrong_audience,
    _wrong_exporter,
    _wrong_exporter_domain,
    _expired,
    _no_expiry,
    _no_volume,
    _range_beyond,
    _range_twice,
    _range_missing,
    _wrong_chain_hash,
    _wrong_segment_hash,
    _oversized_segment,
    _encrypted,
)
