"""A request that fails after part of it was committed never claims that nothing was changed."""

from typing import Any
from unittest.mock import patch

import grpc
import pytest

from controller.errors.exceptions import OUTCOME_UNKNOWN, ServiceError
from controller.eventlog.errors import LogUnavailable
from controller.features.peers.signing_keys import SigningKeyService
from controller.replica.writes import WriteCall, Writer
from controller.sync.bundle.importer import BundleImporter
from controller.sync.links import Links
from souverix.cli.exit_codes import ExitCode
from souverix.dial.status import get_error_reason
from souverix.v1.command_pb2 import ListCommandsRequest
from souverix.v1.node_pb2 import BatchCreateNodesRequest, CreateNodeRequest
from souverix.v1.signing_key_pb2 import PrepareSigningKeyRequest
from tests.fleet.console import console_page
from tests.fleet.fleet import ROOT, Fleet
from tests.fleet.partitions import partitioned
from tests.fleet.replication import open_conflicts


def failure_reason(method: Any, request: Any) -> str:
    with pytest.raises(grpc.RpcError) as failure:
        method(request)
    return get_error_reason(failure.value)


def test_outcome_is_unknown_if_a_batch_fails_in_its_second_domain(fleet: Fleet) -> None:
    fleet.add_controller("zone")
    items = [CreateNodeRequest(node_id=f"in-{domain}", domain=domain) for domain in (ROOT, "zone")]
    execute = Writer.execute

    async def fail_in_zone(writer: Writer, call: WriteCall) -> Any:
        if call.domain == "zone":
            raise LogUnavailable("the disk is full")
        return await execute(writer, call)

    with patch.object(Writer, "execute", fail_in_zone):
        reason = failure_reason(fleet.root.api.BatchCreateNodes, BatchCreateNodesRequest(items=items))

    fleet.advance(seconds=1)
    assert (reason, fleet.root.node_ids()) == ("OUTCOME_UNKNOWN", ["in-global"])


def test_outcome_is_unknown_if_a_key_change_fails_after_storing_the_key(fleet: Fleet) -> None:
    with patch.object(SigningKeyService, "_audit_key", side_effect=LogUnavailable("no quorum")):
        reason = failure_reason(fleet.root.api.PrepareSigningKey, PrepareSigningKeyRequest())

    assert reason == "OUTCOME_UNKNOWN"


def test_outcome_is_unknown_if_bundle_import_fails_while_applying_events(fleet: Fleet) -> None:
    island = fleet.add_air_gapped_controller("island")

    with patch.object(BundleImporter, "_propose", side_effect=LogUnavailable("the disk is full")):
        output = fleet.root.send_bundle(island, code=ExitCode.UNAVAILABLE)

    assert "reason: OUTCOME_UNKNOWN" in output.err


def test_a_bulk_change_separates_unknown_outcomes_from_rejections(fleet: Fleet) -> None:
    fleet.add_node("edge-1")

    with patch.object(Writer, "_build_receipt", side_effect=RuntimeError("broken")):
        output = fleet.root.ctl(
            "set lifecycle quarantine --domain global --reason test --exit-condition test --yes -o json",
            code=ExitCode.FAILED,
        )

    assert (output.json["rejected"], output.json["outcomeUnknown"]) == ({}, ["edge-1"])


def test_the_console_reports_an_unknown_outcome_and_repeating_the_form_writes_once(fleet: Fleet) -> None:
    fleet.add_node("edge-1")
    execute, writes = Writer.execute, list[WriteCall]()

    async def lose_reply(writer: Writer, call: WriteCall) -> Any:
        result = await execute(writer, call)
        if call.validate_only:
            return result
        writes.append(call)
        raise RuntimeError("broken")

    with patch.object(Writer, "execute", lose_reply):
        page = console_page(fleet, "/do/ping?name=nodes/edge-1", {}, {}, {})

    assert "its outcome is unknown. It is safe to retry." in page.text
    assert len(writes) == 2
    assert len(fleet.root.api.ListCommands(ListCommandsRequest()).commands) == 1


def create_batch(fleet: Fleet, *domains: str, validate_only: bool = False) -> list[str]:
    items = [CreateNodeRequest(node_id=f"in-{domain}", domain=domain) for domain in domains]
    request = BatchCreateNodesRequest(items=items, request_id="import-1", validate_only=validate_only)
    return [result.status.reason or "OK" for result in fleet.root.api.BatchCreateNodes(request).results]


def test_a_batch_for_a_connected_and_an_air_gapped_site_succeeds_and_can_be_retried(fleet: Fleet) -> None:
    zone = fleet.add_controller("zone")
    fleet.add_air_gapped_controller("island")

    assert [create_batch(fleet, "zone", "island") for _ in range(2)] == [["OK", "OK"]] * 2
    with partitioned(fleet, zone):
        assert create_batch(fleet, "island", "zone") == ["OK", "OK"]

    assert not open_conflicts(fleet.root)


def test_only_the_batch_items_that_may_have_been_forwarded_are_in_doubt(fleet: Fleet) -> None:
    lost, other = fleet.add_controller("lost"), fleet.add_controller("other")
    assert create_batch(fleet, "other", validate_only=True) == ["OK"]
    with patch.object(Links, "forward", side_effect=ServiceError(grpc.StatusCode.UNAVAILABLE, OUTCOME_UNKNOWN, "lost")):
        assert create_batch(fleet, "lost") == [OUTCOME_UNKNOWN]

    with partitioned(fleet, lost, other):
        assert create_batch(fleet, "other", "lost") == ["OK", OUTCOME_UNKNOWN]

    assert create_batch(fleet, "lost", "other") == ["OK", "OK"]
    assert not open_conflicts(fleet.root)
