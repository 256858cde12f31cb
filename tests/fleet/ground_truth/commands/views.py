"""Reads what a controller's public API says about commands. This module imports only the API's messages."""

import time
from collections.abc import Collection
from dataclasses import dataclass
from typing import NamedTuple

from souverix.v1 import command_pb2, node_pb2, revocation_pb2
from souverix.v1.connectivity_pb2 import CONNECTIVITY_MODE_LIVE
from tests.fleet.ground_truth.commands.truth import ROOT, Kind
from tools.lab.stubs import Stub


class Claim(NamedTuple):
    """What a controller says about one command at one node."""

    label: str
    node: str
    #: The name of the delivery's state, such as "PENDING".
    state: str
    command: command_pb2.Command
    delivery: command_pb2.Delivery

    @property
    def is_open(self) -> bool:
        return self.state in ("PENDING", "DISPATCHED")


@dataclass(frozen=True)
class View:
    """The claims of the controller of `observer` at one time."""

    observer: str
    time_s: float
    #: The claims by label and node. A job can have several commands for one node.
    claims: dict[tuple[str, str], list[Claim]]
    revoked_users: set[str]
    #: The nodes that are LIVE, and that really have had one working connection for a while.
    linked_nodes: set[str]

    def get_claims(self, label: str, node: str) -> list[Claim]:
        return self.claims.get((label, node), [])

    def list_claims(self) -> list[Claim]:
        return [claim for claims in self.claims.values() for claim in claims]


class ViewReader:
    """Reads the views of one controller. It lists a command's deliveries only if the command has changed."""

    def __init__(self, observer: str, api: Stub) -> None:
        self._observer, self._api = observer, api
        self._claims: dict[bytes, list[Claim]] = {}

    def read(self, connected_nodes: Collection[str]) -> View:
        """Returns the current view. Raises `grpc.RpcError`."""
        api, previous, self._claims = self._api, self._claims, {}
        claims: dict[tuple[str, str], list[Claim]] = {}
        for command in api.ListCommands(command_pb2.ListCommandsRequest(page_size=1000)).commands:
            key = command.SerializeToString(deterministic=True)
            self._claims[key] = previous.get(key) or _read_claims(api, command)
            for claim in self._claims[key]:
                claims.setdefault((claim.label, claim.node), []).append(claim)
        revocations = api.ListRevocations(revocation_pb2.ListRevocationsRequest(domain=ROOT)).revocations
        revoked_users = {
            revocation.spec.certificates.identity.principal.removeprefix("user:") for revocation in revocations
        }
        request = node_pb2.ListNodesRequest(view=node_pb2.NODE_VIEW_BASIC)
        nodes = api.ListNodes(request).nodes if connected_nodes else ()
        live_nodes = {node.id for node in nodes if node.connectivity.link.mode == CONNECTIVITY_MODE_LIVE}
        return View(self._observer, time.monotonic(), claims, revoked_users, live_nodes.intersection(connected_nodes))


def get_restart_label(node: str) -> str:
    return f"{Kind.RESTART}-{node}"


def _read_claims(api: Stub, command: command_pb2.Command) -> list[Claim]:
    action = command.action
    label = action.run_script.parameters.get("label") or action.ping.payload
    return [
        Claim(
            label or get_restart_label(delivery.node),
            delivery.node,
            command_pb2.DeliveryState.Name(delivery.state).removeprefix("DELIVERY_STATE_"),
            command,
            delivery,
        )
        for delivery in api.ListDeliveries(command_pb2.ListDeliveriesRequest(name=command.name)).deliveries
    ]
