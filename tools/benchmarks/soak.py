"""Benchmark: the memory growth of two controllers under link failures and cancelled calls.

A zone and its parent run for half an hour. Every second, the link is partitioned, stalled or healed, and clients
abandon calls, either before the response or in the middle of a stream. `python -m tools.benchmarks.soak 180` runs for
three minutes.
"""

import itertools
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import grpc

from souverix.v1 import attention_pb2, controller_pb2, domain_pb2, node_pb2, policy_pb2
from tools.benchmarks.deployment import BenchmarkFederation
from tools.benchmarks.report import build_report, to_json_line
from tools.benchmarks.resident import cost
from tools.lab.clients import Clients
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan, Setup
from tools.lab.link_proxy import LinkProxy
from tools.lab.waiting import DEADLINE_S, wait_until

TOP, ZONE = "global", "zone"

DURATION_S = 1800.0

#: The warm-up, as a fraction of the run. Memory must not grow after it.
SETTLED = 1 / 6

#: The maximum growth after the warm-up.
TARGET_PERCENT = 2.0

#: The interval between link state changes.
STEP_S = 1.0

#: Client timeouts, which range from before the controller reads the call to several responses into a stream.
PATIENCE_S = (0.0005, 0.002, 0.01, 0.2)


def run(duration_s: float = DURATION_S) -> dict[str, Any]:
    """Returns the final memory usage, and each controller's growth after the first sixth of the run."""
    plans = [DomainPlan(TOP, log="sqlite"), DomainPlan(ZONE, TOP, log="sqlite")]
    with (
        tempfile.TemporaryDirectory(prefix="souverix-soak-") as path,
        BenchmarkFederation(Path(path), plans, setup=Setup.PLAINTEXT) as federation,
        LinkProxy(federation.address(TOP)) as link,
    ):
        federation.configure(ZONE, f'parent.addresses = ["{link.endpoint}"]')
        federation.start_all()
        resident = list(_samples(link, federation, duration_s))
    settled, ended = resident[int(len(resident) * SETTLED)], resident[-1]
    return build_report(
        "soak",
        "MiB of both controllers at the end",
        [sum(ended) / 1024**2],
        {"after the first sixth of the time": [sum(settled) / 1024**2]},
        target_percent=TARGET_PERCENT,
        growth_percent=[round(100 * (end / begin - 1), 2) for begin, end in zip(settled, ended, strict=True)],
        minutes=round(duration_s / 60, 1),
    )


def _samples(link: LinkProxy, federation: LocalFederation, duration_s: float) -> Iterator[tuple[int, int]]:
    """Yields the resident bytes of both controllers after each cycle of link states."""
    states: list[Callable[[], None]] = [link.cut, link.heal, link.reset_connections, link.stall, link.heal]
    top, zone = (federation.processes[f"{domain}/r1"].pid for domain in (TOP, ZONE))
    end_s = time.monotonic() + duration_s
    with Clients(federation.address(TOP)) as above, Clients(federation.address(ZONE)) as below:
        for client, domain in ((above, TOP), (below, ZONE)):
            client.create_policy(domain, "soaked", "0")
        for number in itertools.count(1):
            for state in states:
                state()
                for client in (above, below):
                    _abandon_calls(client)
                time.sleep(STEP_S)
            for client, domain in ((above, TOP), (below, ZONE)):
                client.update_policy(domain, "soaked", str(number))
            wait_until(lambda: _is_linked(above), "the link is back")
            yield cost(top).resident_bytes, cost(zone).resident_bytes
            if time.monotonic() > end_s:
                return


def _abandon_calls(client: Clients) -> None:
    """Calls methods of all kinds, and abandons each call after a timeout or a few responses."""
    stub = client.stub
    unary = [
        (stub.ListNodes, node_pb2.ListNodesRequest(view=node_pb2.NODE_VIEW_FULL)),
        (stub.ListDomains, domain_pb2.ListDomainsRequest()),
        (stub.ListAttentionItems, attention_pb2.ListAttentionItemsRequest()),
    ]
    streams = [
        (stub.WatchNodes, node_pb2.WatchNodesRequest()),
        (stub.WatchPolicies, policy_pb2.WatchPoliciesRequest()),
        (stub.SyncNow, controller_pb2.SyncNowRequest()),
    ]
    for patience_s in PATIENCE_S:
        for method, request in unary:
            call = method.future(request, timeout=patience_s)
            call.exception()
        for method, request in streams:
            answers = method(request, timeout=DEADLINE_S)
            time.sleep(patience_s)
            answers.cancel()
            try:
                for _ in answers:
                    pass
            except grpc.RpcError:
                pass


def _is_linked(client: Clients) -> bool:
    peers = client.stub.ListPeers(controller_pb2.ListPeersRequest(), timeout=DEADLINE_S).peers
    return [peer.state for peer in peers] == [controller_pb2.PEER_STATE_LIVE]


if __name__ == "__main__":
    print(to_json_line(run(float(sys.argv[1]) if len(sys.argv) > 1 else DURATION_S)), flush=True)
