"""Tests auditing of bundle export and import RPCs, including interrupted imports."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from controller.content.blobs import BlobStore
from controller.sync.bundle.exporter import ExportOptions, open_exporter
from controller.sync.bundle.importer import MAX_PROPOSAL_BYTES, MAX_PROPOSALS_IN_FLIGHT
from controller.sync.bundle.ledger import BundleLedger
from controller.sync.bundle.peers import get_bundle_peer
from federation.events.aspects import POLICY
from federation.events.identifiers import Lane
from souverix.internal.v1 import bundle_pb2
from souverix.payloads.files import PayloadStore
from souverix.payloads.transfers import Payloads
from souverix.v1 import audit_pb2, controller_pb2, policy_pb2
from tests.support.fakes.memory_controller import ROOT
from tests.unit.controller.enrollment_harness import DOMAIN, create_enrollment_files, serve_enrollment
from tests.unit.controller.features.peers.bundle_results import result_of
from tests.unit.controller.gated_log import GatedLog
from tests.unit.controller.harness import Controller
from tests.unit.controller.unlinked_federation import run_unlinked_federation
from tools.lab.channels import open_channel
from tools.lab.stubs import Stub
from tools.lab.waiting import DEADLINE_S, until

pytestmark = pytest.mark.federation

IMPORT = "souverix.v1.ControllerService/ImportBundle"

#: Commits of the exporter, each as large as a proposal of the importer.
COMMITS, POLICIES_A_COMMIT = 3 * MAX_PROPOSALS_IN_FLIGHT, 100

#: The bundle's creation time by the exporter's clock, which is ahead of all other clocks in this test.
MADE_MS = 1_900_000_000_000

#: A bundle of another exporter: it knows nothing better of the time.
OTHERS = bundle_pb2.Manifest(exporter="other-control", counter=1)


async def test_export_is_audited_before_any_data_is_sent(tmp_path: Path) -> None:
    async with serve_enrollment(create_enrollment_files(tmp_path / "federation")) as zone:
        tls = zone.federation.client_tls(DOMAIN)
        async with open_channel(zone.federation.address(DOMAIN), (), tls) as channel:
            call = Stub(channel).ExportBundle(controller_pb2.ExportBundleRequest(for_auditors=True), timeout=DEADLINE_S)
            while not (await call.read()).HasField("volume"):
                pass
            assert zone.audited("souverix.v1.ControllerService/ExportBundle")
            while not (await call.read()).HasField("summary"):
                pass
            assert len(zone.audited("souverix.v1.ControllerService/ExportBundle")) == 1


def payloads_of(controller: Controller) -> Payloads:
    return Payloads(PayloadStore(controller.directory / "payloads", 2**40), None)


async def written_for(root: Controller, zone: Controller) -> bytes:
    """Returns a bundle with more events than fit in one of the zone's proposals."""
    spec = policy_pb2.PolicySpec(display_name="p" * (MAX_PROPOSAL_BYTES // POLICIES_A_COMMIT))
    for commit in range(COMMITS):
        subjects = [f"policies/p{commit}-{number}" for number in range(POLICIES_A_COMMIT)]
        await root.submit(
            lambda p, names=subjects: [p.write(ROOT, name, POLICY, spec, principal="user:alice") for name in names]
        )
    blobs = BlobStore(root.directory / "values")
    peer = get_bundle_peer(root.config, root.state, zone.name)
    order = ExportOptions(peer, MADE_MS, MADE_MS + 1_000_000, None, None, {})
    payloads = payloads_of(root)
    export = open_exporter(root.replica, blobs, payloads, root.signer, order, root.directory)
    async with export as exporter:
        [volume] = await exporter.run()
        return await asyncio.to_thread(volume.read_bytes)


def brought(stub: Any, data: bytes) -> Any:
    """Starts an `ImportBundle` call with the given file."""
    size = 1024 * 1024
    requests = [controller_pb2.ImportBundleRequest(data=data[at : at + size]) for at in range(0, len(data), size)]
    return stub.ImportBundle(iter(requests), timeout=DEADLINE_S)


def count_received(zone: Controller) -> int:
    """Returns the number of root events in the zone's log."""
    return sum(
        stream_state.received
        for stream, stream_state in zone.state.streams.items()
        if stream.domain == ROOT and stream.lane is not Lane.AUDIT
    )


async def test_interrupted_import_is_audited_and_resumes(tmp_path: Path) -> None:
    log = GatedLog(tmp_path / "zone.sqlite")
    async with run_unlinked_federation(tmp_path) as federation:
        root = await federation.start_root()
        zone = await federation.start_below(root, "edge-a1-control", "edge-a1", open_log=lambda: log)
        data, held_before = await written_for(root, zone), count_received(zone)
        log.gate.clear()
        call = brought(zone.stub, data)
        async for reply in call:
            if reply.progress.phase == controller_pb2.IMPORT_PHASE_APPLYING:
                break
        await log.waiting.wait()
        [under_way] = [task for task in asyncio.all_tasks() if "Importer.run" in repr(task.get_coro())]
        call.cancel()
        await until(under_way.cancelling, "word of it at the server")
        log.gate.set()
        [broken_off] = await until(lambda: zone.audited(IMPORT), "the record of the import")
        assert broken_off.reason == "INTERRUPTED"
        assert broken_off.outcome == audit_pb2.AUDIT_OUTCOME_ALLOWED
        assert broken_off.principal == "user:anonymous"
        assert broken_off.resource.startswith("bundles/")
        taken = count_received(zone) - held_before
        assert 0 < taken < COMMITS * POLICIES_A_COMMIT
        assert f" {taken} events applied" in broken_off.message
        # The peer's acknowledgements are not recorded either, until the bundle is complete.
        assert BundleLedger(zone.directory / "bundles").get_latest_create_time_ms(OTHERS) == 0

        held = zone.directory / "bundles"
        await until(lambda: not list(held.glob("import-*")), "the end of the import")
        rest = await result_of(brought(zone.stub, data))
        assert rest.outcome == controller_pb2.IMPORT_OUTCOME_APPLIED
        assert rest.events_applied == COMMITS * POLICIES_A_COMMIT - taken
        assert rest.events_repeated >= taken
        again = await result_of(brought(zone.stub, data))
        assert again.outcome == controller_pb2.IMPORT_OUTCOME_ALREADY_APPLIED
        assert [record.reason for record in zone.audited(IMPORT)] == ["INTERRUPTED", "", ""]
        assert BundleLedger(zone.directory / "bundles").get_latest_create_time_ms(OTHERS) == MADE_MS
