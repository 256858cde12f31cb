"""A production-like federation for zone benchmarks: default settings, mTLS, RBAC, and one core per controller."""

import os
import resource
import tempfile
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from google.protobuf.message import Message

from controller.config.sections import AgentsSection, LogSection
from souverix.v1 import controller_pb2, stream_pb2
from tools.lab.channels import open_blocking_channel
from tools.lab.federation import LocalFederation
from tools.lab.layout import OPERATOR, DomainPlan, Setup
from tools.lab.processes import RunningProcess
from tools.lab.stubs import Stub

#: The RPC timeout, which allows for an overloaded controller.
CALL_TIMEOUT_S = 60.0

#: A process has settled when its CPU usage is within this many cores of its idle usage.
SETTLED_CORES = 0.04

#: The interval for polling an ancestor until it has a domain's events.
SYNC_POLL_S = 0.25

_CORES = sorted(os.sched_getaffinity(0))

#: The core of the controller that is measured, and those of all other programs.
_OWN_CORE, _OTHER_CORES = _CORES[-1], _CORES[:-1] or _CORES


@contextmanager
def _on_cores(cores: Sequence[int]) -> Iterator[None]:
    """Pins the threads and processes that the block starts to the given cores."""
    before = os.sched_getaffinity(0)
    os.sched_setaffinity(0, cores)
    try:
        yield
    finally:
        os.sched_setaffinity(0, before)


def cpu_s(process: RunningProcess) -> float:
    """Returns the CPU time of a process with all its threads, from its clock (clock_getcpuclockid(3))."""
    return time.clock_gettime(~process.pid << 3 | 2)


@dataclass(slots=True, kw_only=True)
class BenchmarkFederation(LocalFederation):
    """A federation with the product's default timers, instead of the long ones that tests use."""

    lease_ttl_s: float = LogSection().lease_ttl_s
    heartbeat_interval_s: float = AgentsSection().heartbeat_interval_s


@dataclass(slots=True)
class Deployment(BenchmarkFederation):
    """The controller of the `measured` domain has a dedicated core. The others share the remaining cores."""

    measured: str = ""

    def start_controller(self, domain: str, replica: int = 1, module: str = "controller.main") -> RunningProcess:
        """Starts one replica on its core."""
        position = self.plans.index(self.plan(domain))
        shared_core = _OTHER_CORES[position % len(_OTHER_CORES)]
        with _on_cores([_OWN_CORE if domain == self.measured else shared_core]):
            return LocalFederation.start_controller(self, domain, replica, module)

    def unpin(self) -> None:
        """Allows this process and all running programs to use every core."""
        for pid in (os.getpid(), *(process.pid for process in self.processes.values())):
            for thread in Path(f"/proc/{pid}/task").iterdir():
                with suppress(ProcessLookupError):
                    os.sched_setaffinity(int(thread.name), _CORES)

    def controller(self, domain: str, replica: int = 1) -> RunningProcess:
        """Returns the process of a replica."""
        return self.processes[f"{domain}/r{replica}"]

    def count_logged(self, domain: str, message: str, replica: int = 1) -> int:
        """Returns how often a replica has logged a message, including before restarts."""
        return self.controller(domain, replica).log_path.read_text().count(message)

    def count_lost_leases(self, domain: str, replica: int = 1) -> int:
        """Returns how often a replica has stepped down. A kill does not count."""
        return self.count_logged(domain, "leadership ended", replica)

    @contextmanager
    def stub(self, domain: str, replica: int = 1) -> Iterator[Stub]:
        """Connects to a replica as the operator."""
        options = [("grpc.use_local_subchannel_pool", 1), ("grpc.max_receive_message_length", -1)]
        tls = self.client_tls(domain, OPERATOR)
        with open_blocking_channel(self.address(domain, replica), options, tls) as channel:
            yield Stub(channel)

    def call(self, domain: str, request: Message, replica: int = 1) -> Any:
        """Calls the method for this request type on a new connection. Raises `grpc.RpcError`."""
        with self.stub(domain, replica) as stub:
            method = getattr(stub, request.DESCRIPTOR.name.removesuffix("Request"))
            return method(request, timeout=CALL_TIMEOUT_S)

    def events(self, domain: str, at: str = "", replica: int = 1) -> Counter[int]:
        """Returns how many events of a domain its controller, or that of domain `at`, has applied in each lane."""
        request = controller_pb2.ListStreamsRequest(domain=domain)
        applied = Counter[int]()
        for status in self.call(at or domain, request, replica).streams:
            applied[status.stream.lane] += status.applied
        return applied

    def state_events(self, domain: str, at: str = "") -> int:
        """Like `events`, for the lane of reported states."""
        return self.events(domain, at)[stream_pb2.LANE_STATE]

    def wait_until_synced(self, domain: str, at: str, limit_s: float) -> None:
        """Waits until the controller of `at` has every event that a domain has now. Raises `RuntimeError`."""
        written, end_s = self.events(domain), time.monotonic() + limit_s
        while not self.events(domain, at) >= written:
            if time.monotonic() > end_s:
                raise RuntimeError(f"{at} has not received all events of {domain} within {limit_s:g} s")
            time.sleep(SYNC_POLL_S)


def used_cores(processes: Sequence[RunningProcess], duration_s: float) -> list[float]:
    """Waits, and returns the share of a core that each process has used meanwhile."""
    before_s = [cpu_s(process) for process in processes]
    time.sleep(duration_s)
    return [(cpu_s(process) - s) / duration_s for process, s in zip(processes, before_s, strict=True)]


def wait_until_idle(
    processes: Sequence[RunningProcess], idle_cores: Sequence[float], look_s: float, limit_s: float
) -> bool:
    """Waits until the processes have been idle for `look_s`. Returns False on timeout."""
    end_s = time.monotonic() + limit_s
    while time.monotonic() < end_s:
        used = used_cores(processes, look_s)
        if all(now <= idle + SETTLED_CORES for now, idle in zip(used, idle_cores, strict=True)):
            return True
    return False


@contextmanager
def create_deployment(
    plans: Sequence[DomainPlan], measured: str = "", enrolling: Sequence[str] = ()
) -> Iterator[Deployment]:
    """Lays out a deployment in a temporary directory, without starting it.

    Programs that the block starts avoid the measured controller's core, and may have as many connections as the system
    allows.

    `measured` defaults to the last plan's domain. The controllers of the `enrolling` domains hold their CA's key.
    """
    _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))
    with (
        tempfile.TemporaryDirectory(prefix="souverix-bench-") as path,
        _on_cores(_OTHER_CORES),
        Deployment(
            Path(path), plans, measured=measured or plans[-1].domain, setup=Setup.OFFLINE_CA, enrolling=enrolling
        ) as deployment,
    ):
        for plan in plans:
            deployment.configure(plan.domain, f'agents.enrollment = "{AgentsSection().enrollment}"')
        yield deployment
