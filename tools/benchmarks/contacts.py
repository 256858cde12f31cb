"""Benchmark: what opportunistic zones receive when their link is up for only ten seconds at a time.

Each zone has its own packet-level satellite link to the parent, which runs in another network namespace. Between
contacts, the link silently drops all packets for a random time. The zones first sync at full speed, as a ship does in
port. The controllers use mTLS and the default timers. There are two workloads:

- For a *trickle* zone, the parent writes one small policy before each contact. This gives the number of contacts that
  deliver something, and the time from the first SYN that gets through until the zone's API shows a new policy.
- For a *backlog* zone, the parent writes 900 KB of random data once. This gives the number of contacts that it needs.

All zones run in parallel, and are idle most of the time. A run takes about 20 minutes.
"""

import base64
import contextlib
import dataclasses
import math
import random
import statistics
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple

import grpc

from souverix.client import Context
from souverix.v1 import policy_pb2
from tools.benchmarks.deployment import CALL_TIMEOUT_S, BenchmarkFederation
from tools.benchmarks.report import percentile, print_progress, single_run
from tools.lab.layout import OPERATOR, DomainPlan, Setup
from tools.lab.namespaces import NetworkNamespace, isolated
from tools.lab.packet_link import SATELLITE, PacketLink
from tools.lab.stubs import Stub
from tools.lab.waiting import wait_until

CONTACT_S = 10.0
GAP_S = (30.0, 90.0)

TRICKLE_ZONES = 4
TRICKLE_CONTACTS = 10
SMALL_POLICY_BYTES = 100

BACKLOG_ZONES = 3
BACKLOG_POLICIES = 30
LARGE_POLICY_BYTES = 30_000

#: If a backlog is incomplete after this many contacts, the number that it needs is extrapolated from its progress.
MAX_BACKLOG_CONTACTS = 20

#: The time that a zone has after a contact to apply the events that it has received.
SETTLE_S = 3.0

PARENT = DomainPlan("global", kind="global", level="global")


class Contact(NamedTuple):
    """The result of one contact."""

    policies: int
    #: None if the contact delivered nothing, or did so on the previous contact's connection.
    first_event_s: float | None


@dataclasses.dataclass(slots=True, kw_only=True)
class _Federation(BenchmarkFederation):
    """A federation whose parent the benchmark reaches at `parent_host`, over a link that is never cut."""

    parent_host: str

    def address(self, domain: str, replica: int = 1) -> str:
        address = BenchmarkFederation.address(self, domain, replica)
        return address.replace("127.0.0.1", self.parent_host) if domain == PARENT.domain else address

    def context(self, domain: str, user: str = OPERATOR, of: str = "") -> Context:
        context = BenchmarkFederation.context(self, domain, user, of)
        return dataclasses.replace(context, server_name=self.certificates.server_name(domain))


class Zone:
    """A zone, its link, and the policies that the parent has written for it."""

    def __init__(self, domain: str, link: PacketLink, parent: Stub) -> None:
        self._domain = domain
        self._link = link
        self._parent = parent
        # Every build gets the same gaps.
        self._random = random.Random(domain)
        self._written_count = 0
        #: When the zone's API first showed each policy, on the monotonic clock.
        self._applied_at_s: dict[str, float] = {}

    @contextlib.contextmanager
    def watch(self, channel: grpc.Channel) -> Iterator[None]:
        """Records the policies that the zone applies during the block."""
        responses = Stub(channel).WatchPolicies(policy_pb2.WatchPoliciesRequest(domain=self._domain))

        def record() -> None:
            for response in responses:
                if response.HasField("changed"):
                    self._applied_at_s.setdefault(response.changed.name, time.monotonic())

        with ThreadPoolExecutor(1) as thread:
            recording = thread.submit(record)
            try:
                yield
                if recording.done():
                    raise RuntimeError(f"the watch of {self._domain} ended early") from recording.exception()
            finally:
                responses.cancel()

    def run_trickle(self) -> list[Contact]:
        """Runs contacts, before each of which the parent writes a small policy."""
        self._leave_port()
        contacts = []
        for _ in range(TRICKLE_CONTACTS):
            self._write_policy(SMALL_POLICY_BYTES)
            contacts.append(self._run_contact())
        return contacts

    def run_backlog(self) -> list[Contact]:
        """Runs contacts until a backlog has arrived, or `MAX_BACKLOG_CONTACTS` times."""
        self._leave_port()
        for _ in range(BACKLOG_POLICIES):
            self._write_policy(LARGE_POLICY_BYTES)
        contacts: list[Contact] = []
        while not self._is_up_to_date() and len(contacts) < MAX_BACKLOG_CONTACTS:
            contacts.append(self._run_contact())
        return contacts

    def _leave_port(self) -> None:
        """Transfers a large policy, so that the controllers know the link as fast, and then cuts the link."""
        self._write_policy(LARGE_POLICY_BYTES)
        wait_until(self._is_up_to_date, f"{self._domain} has its first policy")
        time.sleep(SETTLE_S)
        self._link.cut()
        self._link.shape = SATELLITE

    def _is_up_to_date(self) -> bool:
        return len(self._applied_at_s) == self._written_count

    def _write_policy(self, random_bytes: int) -> None:
        """Writes a policy that cannot be compressed to less than `random_bytes`."""
        self._written_count += 1
        spec = policy_pb2.PolicySpec(tags=["unused"])
        spec.components["app"].configuration["table"] = base64.b64encode(self._random.randbytes(random_bytes)).decode()
        request = policy_pb2.CreatePolicyRequest(domain=self._domain, policy_id=f"p{self._written_count}", spec=spec)
        self._parent.CreatePolicy(request, timeout=CALL_TIMEOUT_S)

    def _run_contact(self) -> Contact:
        """Waits for a gap to pass, and then runs one contact."""
        time.sleep(self._random.uniform(*GAP_S) - SETTLE_S)
        began_s = time.monotonic()
        self._link.heal()
        time.sleep(CONTACT_S)
        self._link.cut()
        time.sleep(SETTLE_S)
        applied_s = [at_s for at_s in list(self._applied_at_s.values()) if at_s > began_s]
        syn_s = next((syn.sent_at_s for syn in self._link.syns if syn.sent_at_s > began_s and not syn.was_dropped), 0)
        contact = Contact(len(applied_s), applied_s[0] - syn_s if applied_s and 0 < syn_s < applied_s[0] else None)
        dialled = f"SYN after {syn_s - began_s:.2f} s" if syn_s else "no SYN"
        delay = f", the first {contact.first_event_s:.2f} s later" if contact.first_event_s else ""
        print_progress(f"{self._domain}: {dialled}, {contact.policies} policies{delay}")
        return contact


@isolated
def run() -> dict[str, Any]:
    """Returns the number of trickle contacts that delivered something, and the other figures."""
    trickle_domains = [f"trickle-{number}" for number in range(TRICKLE_ZONES)]
    backlog_domains = [f"backlog-{number}" for number in range(BACKLOG_ZONES)]
    domains = [*trickle_domains, *backlog_domains]
    with _start_zones(domains) as zones, ThreadPoolExecutor(len(domains)) as threads:
        trickles = [threads.submit(zones[domain].run_trickle) for domain in trickle_domains]
        backlogs = [threads.submit(zones[domain].run_backlog) for domain in backlog_domains]
        return summarize(
            [contact for zone in trickles for contact in zone.result()], [zone.result() for zone in backlogs]
        )


def summarize(trickle: list[Contact], backlogs: list[list[Contact]]) -> dict[str, Any]:
    """Returns the report for the contacts of all trickle zones, and those of each backlog zone.

    A figure is omitted if no contact provides it.
    """
    figures: dict[str, float] = {
        "delivering_contacts": sum(contact.policies > 0 for contact in trickle),
        "contacts": len(trickle),
    }
    if delays_s := [contact.first_event_s for contact in trickle if contact.first_event_s is not None]:
        figures |= {"first_event_s": statistics.median(delays_s), "first_event_p90_s": percentile(delays_s, 90)}
    delivered = [sum(contact.policies for contact in contacts) for contacts in backlogs]
    if all(delivered):
        figures["contacts_per_backlog"] = max(
            math.ceil(len(contacts) * BACKLOG_POLICIES / policies)
            for contacts, policies in zip(backlogs, delivered, strict=True)
        )
    figures |= {
        "incomplete_backlogs": sum(policies < BACKLOG_POLICIES for policies in delivered),
        "delivering_backlog_contacts": sum(contact.policies > 0 for contacts in backlogs for contact in contacts),
        "backlog_contacts": sum(map(len, backlogs)),
    }
    return single_run("contacts", "contacts", figures)


@contextlib.contextmanager
def _start_zones(domains: list[str]) -> Iterator[dict[str, Zone]]:
    """Starts the parent and its zones, and yields the zones by domain."""
    # The parent is the zones' master-of-record, so that it can write a different workload for each.
    plans = [
        DomainPlan(domain, PARENT.domain, master_of_record=PARENT.controller, sync_mode="opportunistic", log="sqlite")
        for domain in domains
    ]
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="souverix-contacts-")))
        shore = stack.enter_context(NetworkNamespace())
        parent_host = stack.enter_context(PacketLink(shore)).remote_host
        links = {plan.domain: stack.enter_context(PacketLink(shore)) for plan in plans}
        federation = _Federation(directory, [PARENT, *plans], setup=Setup.OFFLINE_CA, parent_host=parent_host)
        port = federation.address(PARENT.domain).rpartition(":")[2]
        # A wildcard address is not advertised, so a zone cannot learn a way around its link.
        federation.configure(PARENT.domain, f'listen.address = "0.0.0.0:{port}"')
        for plan in plans:
            federation.parent_addresses[plan.controller] = [f"{links[plan.domain].remote_host}:{port}"]
        stack.enter_context(federation)
        with shore.entered():
            federation.start_etcd(PARENT.domain)
            federation.start_controller(PARENT.domain)
        parent = Stub(stack.enter_context(federation.channel(PARENT.domain)))
        zones = {domain: Zone(domain, link, parent) for domain, link in links.items()}
        for domain, zone in zones.items():
            federation.start_controller(domain)
            federation.wait_for_authority(domain)
            stack.enter_context(zone.watch(stack.enter_context(federation.channel(domain))))
        yield zones
