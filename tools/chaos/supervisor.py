"""Waits for conditions in a cluster under load, and fails early if a process or a background task crashes."""

import os
import textwrap
import threading
import time
from collections.abc import Callable, Collection, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial

from souverix.client import ApiError
from souverix.v1 import controller_pb2
from tools.chaos import checker
from tools.chaos.cluster import PATIENCE_S, REPLICAS, Cluster
from tools.chaos.history import Completed, Elected, History, Invoked, Snapshot, select
from tools.chaos.observation import snapshot
from tools.chaos.schedule import DOMAINS

_PROGRESS_INTERVAL_S = 30
#: The properties that hold only some time after the load has stopped.
_AT_REST = (checker.divergences, checker.open_alerts, checker.unverified_peers)


class Supervisor:
    """Supervises one run. Its waits raise `TimeoutError` after `PATIENCE_S`, and `AssertionError` after a crash."""

    def __init__(self, cluster: Cluster, history: History) -> None:
        self._cluster = cluster
        self._history = history
        self._started_s = time.monotonic()
        self._threads: list[Future[None]] = []

    @contextmanager
    def background(self, *tasks: Callable[[threading.Event], None]) -> Iterator[None]:
        """Runs each task in a thread, and sets the event that it gets when the block ends."""
        stop = threading.Event()
        with ThreadPoolExecutor(len(tasks)) as pool:
            self._threads += [pool.submit(task, stop) for task in tasks]
            try:
                yield
            finally:
                stop.set()
        self.supervise()

    def await_writes(self) -> None:
        """Waits until the controller of every level has acknowledged a new write."""
        start = len(self._history.events())

        def idle_domains() -> list[str]:
            events = self._history.events()[start:]
            new = {event.key for event in select(events, Invoked)}
            writers = {event.durable_at[:1] for event in select(events, Completed) if event.key in new}
            return [f"{domain} acknowledges no writes" for domain in DOMAINS if (domain,) not in writers]

        self.wait(idle_domains)

    def leader(self, candidates: Collection[str]) -> str:
        """Waits until one of the candidates is the leader, and returns it."""

        def find() -> str:
            for name in candidates:
                with self._cluster.client(name) as client, suppress(ApiError):
                    if client.call(controller_pb2.GetStatusRequest()).leader:
                        self._history.record(Elected(name))
                        return name
            raise AssertionError(f"none of {', '.join(candidates)} is the leader")

        return self.retry(find)

    def settle(self) -> None:
        """Records the first state that is converged, verified and free of alerts, or else the state at the timeout."""
        deadline_s, reported = time.monotonic() + PATIENCE_S, ""
        while True:
            state = self.snapshots(REPLICAS)
            events = [*self._history.events(), *state]
            problem = next((message for check in _AT_REST for message in check(events)), "")
            if not problem or time.monotonic() > deadline_s:
                break
            if problem != reported:
                self.report("  " + textwrap.shorten(problem, 100))
                reported = problem
            time.sleep(5)
        self._history.record(*state)

    def snapshots(self, replicas: Collection[str]) -> list[Snapshot]:
        """Reads the replicas in parallel, because certificate renewals keep extending their streams."""
        with ThreadPoolExecutor() as pool:
            return self.retry(lambda: list(pool.map(partial(snapshot, self._cluster), replicas)))

    def wait(self, blockers: Callable[[], Iterable[str]]) -> None:
        """Waits until there are no blockers."""

        def check() -> None:
            remaining = list(blockers())
            assert not remaining, "; ".join(remaining)

        self.retry(check)

    def retry[T](self, attempt: Callable[[], T]) -> T:
        """Repeats an attempt until it succeeds. Unlike `eventually`, stops as soon as a process has crashed."""
        reported_s = time.monotonic()
        deadline_s = reported_s + PATIENCE_S
        while True:
            self.supervise()
            try:
                return attempt()
            except (AssertionError, ApiError) as error:
                if time.monotonic() > deadline_s:
                    raise TimeoutError(f"stuck for {PATIENCE_S:.0f} s: {error}") from error
                if time.monotonic() > reported_s + _PROGRESS_INTERVAL_S:
                    reported_s = time.monotonic()
                    self.report("  still waiting: " + textwrap.shorten(str(error), 600))
            time.sleep(1)

    def supervise(self) -> None:
        """Raises if a thread or process has crashed. Like systemd, repeats a start that has failed temporarily."""
        for thread in self._threads:
            if thread.done():
                thread.result()
        for name, running in self._cluster.federation.processes.items():
            code = running.process.poll()
            if code == os.EX_TEMPFAIL:
                self.report(f"  {name} could not start yet; starting it again")
                running.stop()
                self._cluster.start(name)
            else:
                assert code is None, f"{name} has exited with code {code}; see {running.log_path}"

    def report(self, message: str) -> None:
        """Prints a progress message with the elapsed time."""
        print(f"[{time.monotonic() - self._started_s:4.0f} s] {message}", flush=True)
