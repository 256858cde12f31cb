"""`federation change-key`, `revoke-controller`, `unapplied`, `accept-batch`, `discard-batch`."""

import pytest

from souverix.cli.exit_codes import ExitCode
from souverix.v1 import controller_pb2, receipt_pb2, signing_key_pb2
from tests.unit.cli.conftest import Serve
from tests.unit.cli.scripted import ScriptedController, ctl

KEY = "3b" * 32


async def test_a_key_change_prints_the_key_to_grant(serve: Serve, controller: ScriptedController) -> None:
    reply = signing_key_pb2.PrepareSigningKeyResponse(
        controller="c", old_key_id="old1", key_id="new1", public_key=bytes.fromhex(KEY)
    )
    controller.on(signing_key_pb2.PrepareSigningKeyRequest, reply)
    result = await ctl("federation", "change-key", "--server", await serve(controller))
    assert result.exit_code == ExitCode.OK
    assert "old1" in result.err
    assert result.out.strip() == KEY


async def test_revocation_shows_the_invalidated_events(serve: Serve, controller: ScriptedController) -> None:
    receipt = receipt_pb2.WriteReceipt(controller="c", domain="z")
    reply = signing_key_pb2.RevokeControllerResponse(stream_count=1, voided_event_count=17, receipt=receipt)
    controller.on(signing_key_pb2.RevokeControllerRequest, reply)
    result = await ctl(
        "federation", "revoke-controller", "zone-control", "--reason", "taken over",
        "--void-since", "2026-03-01T10:00:00Z", "--server", await serve(controller),
    )  # fmt: skip
    assert result.exit_code == ExitCode.OK
    assert "zone-control: revoked, 17 events invalidated" in result.out
    assert "souverixctl auth renew" in result.err
    (request,) = controller.requests(signing_key_pb2.RevokeControllerRequest)
    assert (request.controller, request.reason) == ("zone-control", "taken over")
    assert request.void_since.ToJsonString() == "2026-03-01T10:00:00Z"
    assert request.request_id


@pytest.mark.parametrize("key", ["nonsense", KEY[:-2], ""])
async def test_invalid_key_is_not_sent(serve: Serve, controller: ScriptedController, key: str) -> None:
    result = await ctl("federation", "change-key", "c", "--grant", key, "--server", await serve(controller))
    assert result.exit_code != ExitCode.OK
    assert "keygen" in result.err
    assert not controller.requests(signing_key_pb2.GrantSigningKeyRequest)


async def test_unapplied_batches_are_listed_with_their_reason(serve: Serve, controller: ScriptedController) -> None:
    run = controller_pb2.UnappliedBatch(
        name="unapplied/z/c/1/state/7/ab",
        first_sequence=5,
        last_sequence=7,
        state=controller_pb2.BATCH_STATE_PENDING,
        reason="KEY_UNKNOWN",
    )
    controller.on(
        controller_pb2.ListUnappliedBatchesRequest, controller_pb2.ListUnappliedBatchesResponse(batches=[run])
    )
    result = await ctl("get", "unapplied-batches", "--domain", "z", "--server", await serve(controller))
    assert result.exit_code == ExitCode.OK
    for shown in (run.name, "5-7", "PENDING", "KEY_UNKNOWN"):
        assert shown in result.out


@pytest.mark.parametrize(
    ("verb", "decision"),
    [("accept-batch", controller_pb2.BATCH_DECISION_ACCEPT), ("discard-batch", controller_pb2.BATCH_DECISION_DISCARD)],
)
async def test_a_decision_carries_its_reason(
    serve: Serve, controller: ScriptedController, verb: str, decision: int
) -> None:
    controller.on(controller_pb2.DecideUnappliedBatchRequest, controller_pb2.DecideUnappliedBatchResponse())
    name = "unapplied/z/c/1/state/7/ab"
    result = await ctl("federation", verb, name, "--reason", "looked", "--server", await serve(controller))
    assert result.exit_code == ExitCode.OK
    (request,) = controller.requests(controller_pb2.DecideUnappliedBatchRequest)
    assert (request.name, request.decision, request.reason) == (name, decision, "looked")
