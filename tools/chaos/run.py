"""One chaos run: inject faults under load, restore a parent twice, stop the load, and record the final state.

The run advances on conditions. A slow machine completes fewer steps in the same time, but never fewer than the checker
requires.
"""

from __future__ import annotations

import itertools
import os
import textwrap
import threading
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from typing import TypeVar

from controller.sync.driver import wall_ms
from souverix.client import ApiError
from souverix.v1 import controller_pb2
from tools.chaos import checker, schedule, workload
from tools.chaos.air_gap import AirGap
from tools.chaos.cluster import PATIENCE_S, REPLICAS, Cluster, replicas_of
from tools.chaos.conflicts import create_conflict, resolve_conflicts
from tools.chaos.history import (
    BackupStarted,
    Completed,
    Elected,
    FaultKind,
    Healed,
    History,
    Injected,
    Invoked,
    LoadStopped,
    Outcome,
    Restored,
    Snapshot,
    select,
)
from tools.chaos.observation import snapshot, watch_disks
from tools.chaos.schedule import DOMAINS, LEADER, NODES, REGION, ROOT, SITE, STANDBY, ZONE
from tools.lab.link_proxy import LinkProxy

T = TypeVar("T")

_PARTITIONS = {"reset": LinkProxy.cut, "stall": LinkProxy.stall, "drop replies": LinkProxy.swallow_replies}
_PROGRESS_INTERVAL_S = 30
#: The properties that hold only some time after the load has stopped.
_AT_REST = (checker.divergences, checker.open_alerts, checker.unverified_peers)


class Run:
    """Injects the faults of `seed` into `cluster` for `duration_s`, and records `history`."""

    def __init__(self, cluster: Cluster, history: History, seed: int, duration_s: float) -> None:
        self._cluster = cluster
        self._history = history
        self._air_gap = AirGap(cluster, history, self._retry)
        self._seed = seed
        self._duration_s = duration_s
        self._started_s = time.monotonic()
        self._threads: list[Future[None]] = []

    def execute(self) -> None:
        """Runs to the end. Raises `TimeoutError` if progress stops, and `AssertionError` if a process fails."""
        life_s = max(45, self._duration_s / 6)
        self._report(f"starting {len(REPLICAS)} replicas and {len(NODES)} agents; certificates last {life_s:.0f} s")
        with self._cluster.running(life_s), self._background(partial(watch_disks, self._cluster, self._history)):
            writers = workload.writers(self._cluster, self._seed, self._duration_s)
            with self._background(*(partial(writer.run, self._history) for writer in writers)):
                self._wait(self._idle_nodes)
                self._inject_faults()
                self._report("waiting for the remaining operations and renewals")
                self._wait(lambda: checker.missing_work(self._history.events()))
            self._history.record(LoadStopped(wall_ms()))
            self._report("waiting for convergence")
            self._settle()

    @contextmanager
    def _background(self, *tasks: Callable[[threading.Event], None]) -> Iterator[None]:
        """Runs each task in a thread, and sets the event that it gets when the block ends."""
        stop = threading.Event()
        with ThreadPoolExecutor(len(tasks)) as pool:
            self._threads += [pool.submit(task, stop) for task in tasks]
            try:
                yield
            finally:
                stop.set()
        self._supervise()

    def _inject_faults(self) -> None:
        end_s = time.monotonic() + self._duration_s
        steps, domain = schedule.steps(self._seed), schedule.restored_domain(self._seed)
        air_gap, recipients = self._air_gap, itertools.cycle((REGION, SITE))

        def run_step() -> None:
            """Injects faults while a conflict is being replicated, and a bundle is being imported."""
            bundle = air_gap.export(next(recipients))
            create_conflict(self._cluster, self._history, self._retry)
            with self._background(lambda _: air_gap.try_import(bundle)):
                self._apply(next(steps))
            air_gap.deliver(bundle)

        air_gap.deliver(air_gap.export(SITE))
        # A step takes about 30 seconds, so the first restore comes after a quarter of a long run.
        for _ in range(max(schedule.OPENING_STEPS, int(self._duration_s / 120)) - 1):
            run_step()
        self._report(f"back up {domain}")
        self._history.record(BackupStarted())
        self._retry(partial(self._cluster.back_up, domain))
        run_step()
        self._restore(domain)
        while time.monotonic() < end_s - self._duration_s / 3:
            run_step()
        self._report(f"revoke {SITE}")
        air_gap.revoke()
        self._restore(domain)  # The backup predates both the first restore and the revocation.
        while time.monotonic() < end_s:
            self._apply(next(steps))
        self._report("resolve the conflicts")
        self._retry(partial(resolve_conflicts, self._cluster, self._history))

    def _apply(self, step: schedule.Step) -> None:
        leader = self._leader(replicas_of(REGION))
        standbys = [name for name in replicas_of(REGION) if name != leader]
        roles = {LEADER: leader, STANDBY: standbys[0]}
        with ExitStack() as undo:
            for fault in step.faults:
                target = roles.get(fault.target, fault.target)
                role = f" ({fault.target})" if fault.target in roles else ""
                mode = f": {step.partition_mode}" if fault.kind is FaultKind.PARTITION else ""
                self._report(f"{fault.kind} {target}{role}{mode}")
                for name in schedule.expand(target):
                    self._inject(fault.kind, name, step.partition_mode, undo)
            time.sleep(step.duration_s)
            if step.awaits_failover:
                self._leader(standbys)
        self._await_recovery()

    def _inject(self, kind: FaultKind, target: str, partition_mode: str, undo: ExitStack) -> None:
        self._supervise()
        processes = self._cluster.federation.processes
        match kind:
            case FaultKind.KILL:
                processes.pop(target).kill()
                undo.callback(self._cluster.start, target)
            case FaultKind.PAUSE:
                processes[target].pause()
                undo.callback(processes[target].resume)
            case FaultKind.PARTITION:
                proxies = self._cluster.links[target]
                was_in_use = any(proxy.connections for proxy in proxies)
                for proxy in proxies:
                    _PARTITIONS[partition_mode](proxy)
                    undo.callback(proxy.heal)
                if not was_in_use:
                    return
        self._history.record(Injected(kind, target))

    def _restore(self, domain: str) -> None:
        cluster = self._cluster
        self._report(f"isolate {domain}, delete its data, and restore the backup")
        with ExitStack() as undo:
            # The isolation leaves acknowledged writes that no other controller has.
            for link in (REGION, ZONE):
                self._inject(FaultKind.PARTITION, link, "reset", undo)
            self._await_writes()
            cluster.destroy(domain)
        cluster.restore(domain)
        others = self._snapshots([name for name in REPLICAS if name not in replicas_of(domain)])
        self._history.record(Restored(domain, tuple(sorted({key for snapshot in others for key in snapshot.keys}))))
        for name in replicas_of(domain):
            cluster.start(name)
        # Any other controller leaves recovery mode by catching up with its parent.
        if domain == ROOT:
            self._confirm_membership()
        self._await_recovery()
        self._air_gap.resync()

    def _confirm_membership(self) -> None:
        """Responds to the restored root's alert as an operator would."""

        def expect_alert() -> None:
            alerts = dict(snapshot(self._cluster, f"{ROOT}/r1").alerts)
            assert "RECOVERY_MODE" in alerts, f"{ROOT} does not report recovery mode"

        self._retry(expect_alert)
        self._report("confirm the membership")
        self._retry(partial(self._cluster.confirm_membership, ROOT))

    def _await_recovery(self) -> None:
        self._history.record(Healed())
        self._await_writes()
        outcomes = Counter(event.outcome for event in select(self._history.events(), Completed))
        self._report("  healed; writes so far: " + ", ".join(f"{outcomes[outcome]} {outcome}" for outcome in Outcome))

    def _await_writes(self) -> None:
        """Waits until the controller of every level has acknowledged a new write."""
        start = len(self._history.events())

        def idle_domains() -> list[str]:
            events = self._history.events()[start:]
            new = {event.key for event in select(events, Invoked)}
            writers = {event.durable_at[:1] for event in select(events, Completed) if event.key in new}
            return [f"{domain} acknowledges no writes" for domain in DOMAINS if (domain,) not in writers]

        self._wait(idle_domains)

    def _idle_nodes(self) -> Iterator[str]:
        keys = self._cluster.executions()
        for node in NODES.values():
            if not any(key.startswith(node) for key in keys):
                yield f"{node} has run no command"

    def _leader(self, candidates: Collection[str]) -> str:
        """Waits until one of the candidates is the leader, and returns it."""

        def find() -> str:
            for name in candidates:
                with self._cluster.client(name) as client, suppress(ApiError):
                    if client.call(controller_pb2.GetStatusRequest()).leader:
                        self._history.record(Elected(name))
                        return name
            raise AssertionError(f"none of {', '.join(candidates)} is the leader")

        return self._retry(find)

    def _settle(self) -> None:
        """Records the first state that is converged, verified and free of alerts, or else the state at the timeout."""
        deadline_s, reported = time.monotonic() + PATIENCE_S, ""
        while True:
            state = self._snapshots(REPLICAS)
            events = [*self._history.events(), *state]
            problem = next((message for check in _AT_REST for message in check(events)), "")
            if not problem or time.monotonic() > deadline_s:
                break
            if problem != reported:
                self._report("  " + textwrap.shorten(problem, 100))
                reported = problem
            time.sleep(5)
        self._history.record(*state)

    def _snapshots(self, replicas: Collection[str]) -> list[Snapshot]:
        """Reads the replicas in parallel, because certificate renewals keep extending their streams."""
        with ThreadPoolExecutor() as pool:
            return self._retry(lambda: list(pool.map(partial(snapshot, self._cluster), replicas)))

    def _wait(self, blockers: Callable[[], Iterable[str]]) -> None:
        """Waits until there are no blockers."""

        def check() -> None:
            remaining = list(blockers())
            assert not remaining, "; ".join(remaining)

        self._retry(check)

    def _retry(self, attempt: Callable[[], T]) -> T:
        """Repeats an attempt until it succeeds. Unlike `eventually`, stops as soon as a process has crashed."""
        reported_s = time.monotonic()
        deadline_s = reported_s + PATIENCE_S
        while True:
            self._supervise()
            try:
                return attempt()
            except (AssertionError, ApiError) as error:
                if time.monotonic() > deadline_s:
                    raise TimeoutError(f"stuck for {PATIENCE_S:.0f} s: {error}") from error
                if time.monotonic() > reported_s + _PROGRESS_INTERVAL_S:
                    reported_s = time.monotonic()
                    self._report("  still waiting: " + textwrap.shorten(str(error), 600))
            time.sleep(1)

    def _supervise(self) -> None:
        """Raises if a thread or process has crashed. Like systemd, repeats a start that has failed temporarily."""
        for thread in self._threads:
            if thread.done():
                thread.result()
        for name, running in self._cluster.federation.processes.items():
            code = running.process.poll()
            if code == os.EX_TEMPFAIL:
                self._report(f"  {name} could not start yet; starting it again")
                running.stop()
                self._cluster.start(name)
            else:
                assert code is None, f"{name} has exited with code {code}; see {running.log_path}"

    def _report(self, message: str) -> None:
        print(f"[{time.monotonic() - self._started_s:4.0f} s] {message}", flush=True)
