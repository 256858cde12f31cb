"""Tests cancellation details and etags in the API view of a command."""

import pytest

from controller.fleet.commands.delivery import Delivery, DeliveryState, DeliveryTarget
from controller.fleet.commands.issuing import build_command_records
from controller.fleet.commands.messages import build_command_view, delivery_to_message, get_delivery_key
from federation.events.aspects import COMMAND, COMMAND_CANCEL, DELIVERY
from souverix.internal.v1 import records_pb2
from souverix.v1 import command_pb2
from tests.support.fakes.memory_controller import ROOT, START_MS, MemoryController, child_controller, root_controller

ZONE = "edge-a1"


@pytest.fixture
def root() -> MemoryController:
    return root_controller()


def issue(controller: MemoryController, **placed: tuple[str, ...]) -> None:
    """Writes a ping as command c1, its targets given by domain ("_" stands for "-")."""
    request = command_pb2.IssueCommandRequest(action=command_pb2.Action(ping=command_pb2.Ping()))
    targets = {domain.replace("_", "-"): nodes for domain, nodes in placed.items()}
    for domain, record in build_command_records(request, "c1", targets, "me", START_MS).items():
        controller.submit(lambda p, d=domain, f=record: p.write(d, "commands/c1", COMMAND, f, principal="user:a"))


def cancel(controller: MemoryController, domain: str, reason: str, principal: str) -> None:
    request = records_pb2.CancelRequest(command_id="c1", reason=reason)
    controller.submit(lambda p: p.write(domain, "commands/c1", COMMAND_CANCEL, request, principal=principal))


def command_view(controller: MemoryController) -> command_pb2.Command:
    view = build_command_view(controller.state, "c1")
    assert view is not None
    return view


def cancellation_fields(view: command_pb2.Command) -> tuple[bool, str, str, int]:
    asked_ms = view.cancel_time.ToMilliseconds()
    return view.cancel_requested, view.cancel_reason, view.cancel_principal, asked_ms


def test_unknown_command_has_no_view(root: MemoryController) -> None:
    assert build_command_view(root.state, "unknown") is None


def test_cancellation_shows_its_reason_author_and_time(root: MemoryController) -> None:
    issue(root, **{ROOT: ("n0",)})
    assert not command_view(root).cancel_requested
    assert not command_view(root).HasField("cancel_time")
    root.now_ms += 5_000
    cancel(root, ROOT, "wrong zone", "user:b")
    assert cancellation_fields(command_view(root)) == (True, "wrong zone", "user:b", START_MS + 5_000)
    assert command_view(root).principal == "user:a"


def test_earliest_cancellation_across_domains_is_shown(root: MemoryController) -> None:
    zone = child_controller(root, ZONE + "-control", ZONE)
    issue(root, **{ROOT: ("n0",), "edge_a1": ("n1",)})
    zone.receive_from(root)
    zone.now_ms = START_MS + 1_000
    cancel(zone, ZONE, "the zone is being rewired", "user:zone")
    root.now_ms = START_MS + 2_000
    cancel(root, ROOT, "", "user:root")
    assert cancellation_fields(command_view(root)) == (True, "", "user:root", START_MS + 2_000)
    root.receive_from(zone)
    expected = (True, "the zone is being rewired", "user:zone", START_MS + 1_000)
    assert cancellation_fields(command_view(root)) == expected


def test_a_views_etag_changes_with_every_step(root: MemoryController) -> None:
    issue(root, **{ROOT: ("n0",)})
    etags = {command_view(root).etag}
    cancel(root, ROOT, "", "user:a")
    etags.add(command_view(root).etag)
    sent = delivery_to_message(Delivery(DeliveryTarget(ROOT, "c1", "n0"), DeliveryState.DISPATCHED))
    root.submit(lambda p: p.write(ROOT, "commands/c1/n0", DELIVERY, sent, principal="c"))
    etags.add(command_view(root).etag)
    assert len(etags) == 3


@pytest.mark.parametrize("state", [0, 99, -1])
def test_unknown_delivery_state_counts_as_pending(root: MemoryController, state: int) -> None:
    issue(root, **{ROOT: ("n0",)})
    delivery = command_pb2.Delivery(command_id="c1", node="n0", state=state)
    key = get_delivery_key(DeliveryTarget(ROOT, "c1", "n0"))
    root.submit(lambda p: p.write(*key, delivery, principal="controller:a"))
    assert (command_view(root).deliveries.pending, command_view(root).done) == (1, False)
