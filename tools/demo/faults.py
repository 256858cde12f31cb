"""The faults that the `demo` command injects. Each action yields progress messages."""

import contextlib
import json
import socketserver
import threading
import time
from collections.abc import Iterator
from pathlib import Path

from souverix.client import ClientError
from souverix.v1 import command_pb2, domain_pb2
from tools.demo.fault_client import SUCCESS
from tools.demo.federation import LEASE_TTL_S, REGION, ROOT, SIMULATED, ZONE, Demo
from tools.demo.ferries import LEG_S, VOYAGE
from tools.demo.nodes import simulated_node_names
from tools.lab.waiting import wait_until


def drift(demo: Demo) -> Iterator[str]:
    """Edits the configuration file of the zone's first radio, and has the node report at once."""
    node = simulated_node_names(ZONE, SIMULATED[ZONE])[0]
    file = demo.agent_directory / ZONE / "nodes" / node / "config" / "app.json"
    file.write_text(json.dumps({"channel": 11, "power": 5}))
    with demo.federation.client(ZONE) as client:
        client.call(command_pb2.IssueCommandRequest(targets={"nodes": [node]}, action={"refresh_inventory": {}}))
    yield f"Edited the configuration file of {node}."


def partition(demo: Demo) -> Iterator[str]:
    """Closes the zone's TCP connections to its parent, rejects new ones, and waits until the root reports that."""
    demo.uplink.cut()
    yield "Dropped the connection. Waiting for the root to notice."
    request = domain_pb2.GetDomainRequest(name=f"domains/{ZONE}")
    with demo.federation.client(ROOT) as client:
        wait_until(lambda: client.call(request).domain.HasField("unreachable_since_time"), "the root to notice")
    yield f"{ZONE} is disconnected from {REGION}."


def heal(demo: Demo) -> Iterator[str]:
    """Ends the partition, and waits until the zone's events have reached the root."""
    demo.uplink.heal()
    # The region fetches the root's writes, the zone merges them, and its conflict records travel back up.
    for domain in (REGION, ZONE, ZONE, REGION):
        demo.sync(domain)
    yield f"{ZONE} is connected and in sync."


def failover(demo: Demo) -> Iterator[str]:
    """Starts the zone's other replica, kills the leader, and waits for the election."""
    assert demo.uses_etcd, "failover needs etcd, but this demo uses SQLite"
    federation = demo.federation
    leader = federation.wait_for_leader(ZONE)
    standby = 2 if leader == 1 else 1
    yield f"Starting standby replica r{standby} of {ZONE}."
    federation.start_controller(ZONE, standby)
    federation.wait_for_authority(ZONE, replica=standby)
    federation.processes.pop(f"{ZONE}/r{leader}").kill()
    killed_s = time.monotonic()
    yield f"Killed the leader, r{leader}. Its etcd lease expires within {LEASE_TTL_S:.0f}s."
    elected = federation.wait_for_leader(ZONE)
    yield f"r{elected} became the leader after {time.monotonic() - killed_s:.1f}s."


def sail(demo: Demo) -> Iterator[str]:
    """Sends the ferries on one voyage, during which their links degrade and fail."""
    demo.start_voyages()
    yield f"The ferries are at sea. A voyage takes {len(VOYAGE) * LEG_S / 60:.0f} minutes."


ACTIONS = {"drift": drift, "partition": partition, "heal": heal, "failover": failover, "sail": sail}


@contextlib.contextmanager
def serve_faults(demo: Demo) -> Iterator[Path]:
    """Serves the `demo` command, one action at a time, until the block ends. Yields the Unix socket's path."""

    class Handler(socketserver.StreamRequestHandler):
        def handle(self) -> None:
            action = ACTIONS[self.rfile.readline().decode().strip()]
            try:
                for message in action(demo):
                    self.reply(message)
            except (AssertionError, ClientError, TimeoutError) as error:
                self.reply(f"Error: {error}")
            else:
                self.reply(SUCCESS)

        def reply(self, line: str) -> None:
            # An action runs to completion even if the user has interrupted the client.
            with contextlib.suppress(OSError):
                self.wfile.write(f"{line}\n".encode())

    path = demo.federation.directory / "faults.sock"
    # Not a threading server: the kernel kills a replica when the thread that started it exits.
    with socketserver.UnixStreamServer(str(path), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield path
        finally:
            server.shutdown()
