"""Records files that a node writes only on rare occasions, or only with a Kubernetes cluster or a failed collector.

Each file is written and read by the class that owns it.
"""

import asyncio
from contextlib import suppress
from dataclasses import asdict
from typing import Any

from souverix.node.helm.release import Receipt, ReceiptStore
from souverix.node.updates.records import PayloadRef, Release, Target
from souverix.node.work.collected_logs import CollectedLogs
from souverix.node.work.components import Components
from souverix.node.work.payloads import fetch
from souverix.node.work.wiping import StoredWipeOrder, _read_order, _write_order, has_wipe_order
from souverix.payloads.errors import PayloadUnavailable
from souverix.payloads.files import PayloadChunk, PayloadChunks
from souverix.telemetry.buffer import Buffer, ReceiverUnavailable
from souverix.trust.documents import sha256_digest
from tests.process.released_files.recording import Recording
from tools.lab.waiting import DEADLINE_S

NAME = "agent"

UNSENT_SPANS = [b"first request", b"second request"]

PAYLOAD = b"the first half, and the second"

_STATE_DIR = "nodes/other/state"
_BUFFER_BYTES = 1024 * 1024

#: Sets the fields that the updates of the recorded nodes leave empty.
_TARGET = Target(
    version="2.0",
    payload=sha256_digest(b"manifest"),
    release=Release(
        digest=sha256_digest(b"index"),
        image_id=sha256_digest(b"image"),
        payloads=(PayloadRef(digest=sha256_digest(b"layer"), size_bytes=5),),
        platform_list=f"{sha256_digest(b'manifest')} amd64\n",
        content_required=True,
        refusal="withheld",
    ),
    command="command-1",
    persistent=Target(version="1.0", spec_digest="spec-1", repair="command-0"),
    group=("router", "modem"),
    interrupted_attempt="attempt-1",
    irreversible_reason="migrates the database",
    irreversible_versions={"1.5": "changes the schema"},
    generation="generation-1",
)


def record(recording: Recording) -> None:
    state_dir = recording / _STATE_DIR
    Components(state_dir, {}).set_target("router", _TARGET)
    (state_dir / "components/router/files").mkdir()
    receipt = Receipt("2 deployed Upgrade complete", ["a warning"], {"router": "digest"}, [{"kind": "Route"}])
    _open_receipts(recording).write(receipt)
    CollectedLogs([str(recording / "hsm/ca/ca.pem")], state_dir).collect()
    with suppress(PayloadUnavailable):
        download_payload(recording, interrupt=True)
    order = StoredWipeOrder(
        domain="zone",
        enrollment=("zone.example:7444",),
        roots=(recording / "hsm/ca/roots.pem").read_text(),
        certificate="/var/lib/souverix-node/tls/identity.pem",
        key="/var/lib/souverix-node/tls/identity.pem",
        confirmation="0a00",
        is_confirmed=True,
    )
    _write_order(state_dir, order)

    def fail(_request: bytes) -> None:
        raise ReceiverUnavailable("the collector is down")

    buffer = Buffer("spans", fail, state_dir / "telemetry/spans", _BUFFER_BYTES)
    for request in UNSENT_SPANS:
        buffer.put(request)
    buffer.close(DEADLINE_S)
    recording.save_values(NAME, read_values(recording))


def read_values(recording: Recording) -> dict[str, Any]:
    state_dir = recording / _STATE_DIR
    return {
        "target": asdict(Components(state_dir, {}).target("router")),
        "helm_receipt": asdict(_open_receipts(recording).read()),
        "collected_logs": CollectedLogs([], state_dir).read_archive().chunks,
        "wipe_order": has_wipe_order(state_dir) and asdict(_read_order(state_dir)),
    }


def download_payload(recording: Recording, *, interrupt: bool = False) -> list[int]:
    """Downloads what is missing of a payload, or only its first half. Returns the offset of each request."""
    offsets = []

    async def serve(_digest: str, offset: int) -> PayloadChunks:
        offsets.append(offset)
        yield PayloadChunk(offset, PAYLOAD[offset : len(PAYLOAD) // 2 if interrupt else None], len(PAYLOAD))
        if interrupt:
            raise PayloadUnavailable("the link is down")

    directory = Components(recording / _STATE_DIR, {}).payload_directory("router")
    assert asyncio.run(fetch(sha256_digest(PAYLOAD), directory, serve)).read_bytes() == PAYLOAD
    return offsets


def send_buffered_spans(recording: Recording) -> list[bytes]:
    """Returns the requests that a new process sends from the telemetry buffer."""
    requests: list[bytes] = []
    Buffer("spans", requests.append, recording / _STATE_DIR / "telemetry/spans", _BUFFER_BYTES).close(DEADLINE_S)
    return requests


def _open_receipts(recording: Recording) -> ReceiptStore:
    return ReceiptStore(recording / _STATE_DIR / "components/router/files", None)
