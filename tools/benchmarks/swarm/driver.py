"""Runs and controls the load generator. Nodes are numbered from 0, and commands apply to ranges of nodes."""

import json
import math
import subprocess
import time
from collections import Counter
from collections.abc import Callable
from itertools import cycle, islice
from typing import Any, NamedTuple, Self

from souverix.node.link import dialling, link
from souverix.transport import flow
from souverix.trust.certificates import to_pem
from souverix.trust.identity import get_node_server_name
from tools.benchmarks.swarm import nodes, program
from tools.lab.certificates import LocalCertificates

#: The modules whose constants `timers.go` reads.
TIMER_MODULES = (dialling, link, flow)

#: The polling interval for the counters.
LOOK_S = 0.05


class Counters(NamedTuple):
    """Cumulative counters for all nodes."""

    #: Nodes that are welcomed and not locked now.
    live: int = 0
    #: The longest heartbeat interval that is currently assigned to a node.
    longest_heartbeat_ms: int = 0
    dials: int = 0
    #: The number of live nodes' links that closed unexpectedly.
    lost_links: int = 0
    #: Heartbeats that were answered.
    heartbeats: int = 0
    reports: int = 0
    acknowledged_reports: int = 0
    #: The number of commands received, and of duplicates among them.
    commands: int = 0
    repeated_commands: int = 0
    acknowledged_results: int = 0


class Swarm:
    """The nodes of one domain, which dial `address`. Use it as a context manager.

    Each method raises `RuntimeError` if the program has exited, as it does when a node is rejected.
    """

    def __init__(self, certificates: LocalCertificates, domain: str, address: str) -> None:
        self.size = 0
        self._address = address
        self._reports = Counter[int]()
        self._authority = certificates.issuer(domain)
        self._setup = {
            "ServerName": get_node_server_name(certificates.server_name(domain)),
            "Roots": nodes.as_text(to_pem(self._authority.certificates[-1:])),
            "Constants": {
                name: value
                for module in TIMER_MODULES
                for name, value in vars(module).items()
                if name.isupper() and isinstance(value, int | float)
            },
        }

    def __enter__(self) -> Self:
        self._process = subprocess.Popen([program.build()], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        print(json.dumps(self._setup), file=self._process.stdin)
        self.point_at(self._address)
        return self

    def __exit__(self, *_: object) -> None:
        self._process.kill()
        self._process.communicate()

    def point_at(self, *addresses: str) -> None:
        """Sets the addresses that nodes dial from now on."""
        self._send_command("point_at", Addresses=addresses)

    def grow(self, size: int) -> range:
        """Adds nodes until there are `size`, and returns the new ones. They do not dial yet."""
        added, self.size = range(self.size, size), size
        self._send_command("add", Nodes=[nodes.description(number, self._authority) for number in added])
        return added

    def start(self, which: range, window: int = 0) -> None:
        """Connects nodes, either all at once or `window` at a time until they are live."""
        self._send_command("start", which, Window=window)

    def stop(self, which: range) -> None:
        """Closes the nodes' connections abruptly. The nodes do not redial."""
        self._send_command("stop", which)

    def report_inventories(self, which: range) -> None:
        """Sends an inventory report from each node."""
        self._send_command("report_inventories", which)
        self._reports.update(which)

    def report_states(self, which: range, reports: int, per_s: float = 0, window: int = 0) -> None:
        """Sends reports from the nodes round-robin, in the background.

        Reports are sent at a fixed rate, with up to `window` unacknowledged, or all at once.
        """
        self._send_command("report_states", which, Reports=reports, PerS=per_s, Window=window)
        self._reports.update(islice(cycle(which), reports))

    def reports_of(self, number: int) -> int:
        """Returns the number of reports requested from a node."""
        return self._reports[number]

    @property
    def ordered_reports(self) -> int:
        """The number of reports requested from all nodes."""
        return self._reports.total()

    def counters(self) -> Counters:
        """Returns the counters."""
        return self._send_command("count")

    def whole_intervals_s(self, least_s: float) -> float:
        """Rounds a duration up to whole heartbeat intervals, so that all live nodes send equally many heartbeats."""
        interval_s = self.counters().longest_heartbeat_ms / 1000 or least_s
        return math.ceil(least_s / interval_s) * interval_s

    def wait(self, condition: Callable[[Counters], bool], limit_s: float) -> bool:
        """Waits for a condition, and returns whether it held in time."""
        end_s = time.monotonic() + limit_s
        while not condition(self.counters()):
            if time.monotonic() > end_s:
                return False
            time.sleep(LOOK_S)
        return True

    def _send_command(self, verb: str, which: range = range(0), **fields: Any) -> Counters:
        order = {"Verb": verb, "First": which.start, "Count": len(which), **fields}
        print(json.dumps(order), file=self._process.stdin, flush=True)
        assert self._process.stdout is not None
        if not (answer := self._process.stdout.readline()):
            raise RuntimeError("the load generator has ended; it has said why")
        return Counters(**json.loads(answer))
