"""One chaos run: inject faults under load, restore a parent twice, stop the load, and record the final state.

The run advances on conditions. A slow machine completes fewer steps in the same time, but never fewer than the checker
requires.
"""

import itertools
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial

from controller.sync.driver import wall_ms
from tools.chaos import checker, schedule, workload
from tools.chaos.air_gap import AirGap
from tools.chaos.cluster import REPLICAS, Cluster, replicas_of
from tools.chaos.conflicts import create_conflict, resolve_conflicts
from tools.chaos.history import (
    BackupStarted,
    Completed,
    FaultKind,
    Healed,
    History,
    Injected,
    LoadStopped,
    Outcome,
    Restored,
    select,
)
from tools.chaos.observation import snapshot, watch_disks
from tools.chaos.schedule import LEADER, NODES, REGION, ROOT, SITE, STANDBY, ZONE
from tools.chaos.supervisor import Supervisor
from tools.lab.link_proxy import LinkProxy

_PARTITIONS = {"reset": LinkProxy.cut, "stall": LinkProxy.stall, "drop replies": LinkProxy.swallow_replies}


class Run:
    """Injects the faults of `seed` into `cluster` for `duration_s`, and records `history`."""

    def __init__(self, cluster: Cluster, history: History, seed: int, duration_s: float) -> None:
        self._cluster = cluster
        self._history = history
        self._supervisor = Supervisor(cluster, history)
        self._air_gap = AirGap(cluster, history, self._supervisor.retry)
        self._seed = seed
        self._duration_s = duration_s

    def execute(self) -> None:
        """Runs to the end. Raises `TimeoutError` if progress stops, and `AssertionError` if a process fails."""
        life_s = max(45, self._duration_s / 6)
        self._supervisor.report(
            f"starting {len(REPLICAS)} replicas and {len(NODES)} agents; certificates last {life_s:.0f} s"
        )
        with (
            self._cluster.running(life_s),
            self._supervisor.background(partial(watch_disks, self._cluster, self._history)),
        ):
            writers = workload.writers(self._cluster, self._seed, self._duration_s)
            with self._supervisor.background(*(partial(writer.run, self._history) for writer in writers)):
                self._supervisor.wait(self._idle_nodes)
                self._inject_faults()
                self._supervisor.report("waiting for the remaining operations and renewals")
                self._supervisor.wait(lambda: checker.missing_work(self._history.events()))
            self._history.record(LoadStopped(wall_ms()))
            self._supervisor.report("waiting for convergence")
            self._supervisor.settle()

    def _inject_faults(self) -> None:
        end_s = time.monotonic() + self._duration_s
        steps, domain = schedule.steps(self._seed), schedule.restored_domain(self._seed)
        air_gap, recipients = self._air_gap, itertools.cycle((REGION, SITE))

        def run_step() -> None:
            """Injects faults while a conflict is being replicated, and a bundle is being imported."""
            bundle = air_gap.export(next(recipients))
            create_conflict(self._cluster, self._history, self._supervisor.retry)
            with self._supervisor.background(lambda _: air_gap.try_import(bundle)):
                self._apply(next(steps))
            air_gap.deliver(bundle)

        air_gap.deliver(air_gap.export(SITE))
        # A step takes about 30 seconds, so the first restore comes after a quarter of a long run.
        for _ in range(max(schedule.OPENING_STEPS, int(self._duration_s / 120)) - 1):
            run_step()
        self._supervisor.report(f"back up {domain}")
        self._history.record(BackupStarted())
        self._supervisor.retry(partial(self._cluster.back_up, domain))
        run_step()
        self._restore(domain)
        while time.monotonic() < end_s - self._duration_s / 3:
            run_step()
        self._supervisor.report(f"revoke {SITE}")
        air_gap.revoke()
        self._restore(domain)  # The backup predates both the first restore and the revocation.
        while time.monotonic() < end_s:
            self._apply(next(steps))
        self._supervisor.report("resolve the conflicts")
        self._supervisor.retry(partial(resolve_conflicts, self._cluster, self._history))

    def _apply(self, step: schedule.Step) -> None:
        leader = self._supervisor.leader(replicas_of(REGION))
        standbys = [name for name in replicas_of(REGION) if name != leader]
        roles = {LEADER: leader, STANDBY: standbys[0]}
        with ExitStack() as undo:
            for fault in step.faults:
                target = roles.get(fault.target, fault.target)
                role = f" ({fault.target})" if fault.target in roles else ""
                mode = f": {step.partition_mode}" if fault.kind is FaultKind.PARTITION else ""
                self._supervisor.report(f"{fault.kind} {target}{role}{mode}")
                for name in schedule.expand(target):
                    self._inject(fault.kind, name, step.partition_mode, undo)
            time.sleep(step.duration_s)
            if step.awaits_failover:
                self._supervisor.leader(standbys)
        self._await_recovery()

    def _inject(self, kind: FaultKind, target: str, partition_mode: str, undo: ExitStack) -> None:
        self._supervisor.supervise()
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
        self._supervisor.report(f"isolate {domain}, delete its data, and restore the backup")
        with ExitStack() as undo:
            # The isolation leaves acknowledged writes that no other controller has.
            for link in (REGION, ZONE):
                self._inject(FaultKind.PARTITION, link, "reset", undo)
            self._supervisor.await_writes()
            cluster.destroy(domain)
        cluster.restore(domain)
        others = self._supervisor.snapshots([name for name in REPLICAS if name not in replicas_of(domain)])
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

        self._supervisor.retry(expect_alert)
        self._supervisor.report("confirm the membership")
        self._supervisor.retry(partial(self._cluster.confirm_membership, ROOT))

    def _await_recovery(self) -> None:
        self._history.record(Healed())
        self._supervisor.await_writes()
        outcomes = Counter(event.outcome for event in select(self._history.events(), Completed))
        self._supervisor.report(
            "  healed; writes so far: " + ", ".join(f"{outcomes[outcome]} {outcome}" for outcome in Outcome)
        )

    def _idle_nodes(self) -> Iterator[str]:
        keys = self._cluster.executions()
        for node in NODES.values():
            if not any(key.startswith(node) for key in keys):
                yield f"{node} has run no command"
