"""The clients of a chaos run: the Python client and grpcurl, which create policies and issue at-most-once commands."""

import itertools
import json
import random
import subprocess
import threading
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, replace
from typing import Any

import grpc
from google.protobuf import json_format
from google.rpc import status_pb2

from souverix.client import ApiError, Client, Context
from souverix.v1.command_pb2 import DELIVERY_SEMANTICS_AT_MOST_ONCE, IssueCommandRequest
from souverix.v1.policy_pb2 import CreatePolicyRequest
from tools.chaos.cluster import COMMANDS_PER_NODE, SCRIPT_NAME, Cluster, command_key
from tools.chaos.history import Completed, History, Invoked, Outcome
from tools.chaos.schedule import DOMAINS, NODES, REGION, ROOT, SITE, ZONE
from tools.lab.processes import find_program

Request = CreatePolicyRequest | IssueCommandRequest
#: Sends a write, and returns the domains at which it is durable. Raises `ApiError`.
Send = Callable[[Request], Sequence[str]]

#: Shorter than the longest faults, so that some writes time out.
TIMEOUT_S = 8
#: grpcurl exits with this number plus the status code if the call itself has failed.
GRPCURL_STATUS_OFFSET = 64
_METHODS = {
    CreatePolicyRequest: "souverix.v1.PolicyService/CreatePolicy",
    IssueCommandRequest: "souverix.v1.CommandService/IssueCommand",
}
_CODES = {code.value[0]: code for code in grpc.StatusCode}


def _policies(client: str, domain: str, seed: int) -> Iterator[Request]:
    """Yields policies for a client of `domain`. Some must be forwarded, and some wait until the root has them."""
    rng = random.Random(f"{seed}/{client}")
    subtree = () if domain == SITE else DOMAINS[DOMAINS.index(domain) :]
    for number in itertools.count():
        key = f"{client}-{number}"
        yield CreatePolicyRequest(
            request_id=key,
            policy_id=key,
            domain=rng.choice((domain, *subtree)),
            # No node has this tag, so the policies cause no drift.
            spec={"version": key, "tags": ["unused"]},
            durable_at=ROOT if rng.random() < 0.1 and domain != SITE else "",
        )


def _commands(node: str) -> Iterator[Request]:
    """Yields the at-most-once commands of a node."""
    for number in range(COMMANDS_PER_NODE):
        key = command_key(node, number)
        yield IssueCommandRequest(
            request_id=key,
            targets={"nodes": [node]},
            action={"run_script": {"script": SCRIPT_NAME, "parameters": {"key": key}}},
            semantics=DELIVERY_SEMANTICS_AT_MOST_ONCE,
            ttl={"seconds": 60},
        )


@contextmanager
def _python(context: Context) -> Iterator[Send]:
    """Sends writes with the Python client, which finds the leader and retries with the same request ID."""
    with Client(replace(context, timeout_s=TIMEOUT_S, retry_for_s=TIMEOUT_S / 2)) as client:

        def send(request: Any) -> Sequence[str]:
            return tuple(client.call(request).receipt.durable_at)

        yield send


@contextmanager
def _grpcurl(context: Context) -> Iterator[Send]:
    """Sends each write once with grpcurl, and moves on to the next replica after an error."""
    addresses = deque(context.addresses())
    grpcurl = [
        find_program("grpcurl"),
        f"-cacert={context.tls}/roots.pem",
        f"-cert={context.tls}/identity.pem",
        f"-key={context.tls}/identity.pem",
        f"-max-time={TIMEOUT_S}",
        "-format-error",
    ]

    def send(request: Request) -> Sequence[str]:
        address, method = addresses[0], _METHODS[type(request)]
        command = [*grpcurl, "-d", json_format.MessageToJson(request), address, method]
        result = subprocess.run(command, capture_output=True, text=True, check=False)
        if result.returncode == 0:
            return tuple(json.loads(result.stdout).get("receipt", {}).get("durableAt", ()))
        addresses.rotate()
        if result.returncode < GRPCURL_STATUS_OFFSET:
            raise ApiError(grpc.StatusCode.UNAVAILABLE, result.stderr, method, address)
        status = json_format.Parse(result.stderr, status_pb2.Status(), ignore_unknown_fields=True)
        raise ApiError(_CODES[status.code], status.message, method, address, status.SerializeToString())

    yield send


@dataclass(frozen=True, slots=True)
class Writer:
    """A client that sends one request at a time, and pauses for `interval_s` after each."""

    name: str
    connection: AbstractContextManager[Send]
    requests: Iterator[Request]
    interval_s: float

    def run(self, history: History, stop: threading.Event) -> None:
        """Sends requests until `stop` is set, and records them in `history`."""
        with self.connection as send:
            for request in self.requests:
                history.record(Invoked(request.request_id, self.name, isinstance(request, IssueCommandRequest)))
                history.record(_complete(send, request))
                if stop.wait(self.interval_s):
                    return


def _complete(send: Send, request: Request) -> Completed:
    try:
        return Completed(request.request_id, Outcome.ACKNOWLEDGED, tuple(send(request)))
    except ApiError as error:
        outcome = Outcome.UNKNOWN if error.outcome_unknown else Outcome.FAILED
        return Completed(request.request_id, outcome, error=f"{error.code.name} {error.reason}: {error}")


def policy_writer(cluster: Cluster, domain: str, seed: int) -> Writer:
    """Returns a Python client that creates a policy at a domain's controller every second."""
    name = f"python-{domain}"
    return Writer(name, _python(cluster.federation.context(domain)), _policies(name, domain, seed), 1)


def writers(cluster: Cluster, seed: int, duration_s: float) -> Iterator[Writer]:
    """Yields the clients of a run. Each node's commands are spread over `duration_s`."""
    context = cluster.federation.context
    for domain in DOMAINS:
        yield policy_writer(cluster, domain, seed)
    yield Writer("grpcurl", _grpcurl(context(REGION)), _policies("grpcurl", REGION, seed), 3)

    interval_s = max(4, duration_s / COMMANDS_PER_NODE)
    for name, connection, node in (
        ("grpcurl", _grpcurl(context(ROOT)), NODES[ROOT]),
        (f"python-{REGION}", _python(context(REGION)), NODES[REGION]),
        (f"python-{ROOT}", _python(context(ROOT)), NODES[ZONE]),
    ):
        yield Writer(name, connection, _commands(node), interval_s)
