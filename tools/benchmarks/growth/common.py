"""Definitions that the parts of the growth benchmark share."""

import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from souverix.v1 import node_pb2
from tools.benchmarks.deployment import Deployment

#: Named results, yielded as soon as they are measured. A later value replaces an earlier value of the same name.
Figures = Iterator[tuple[str, float]]

#: Timeout for each step of a part.
TIMEOUT_S = 300.0

#: Pause between setup and measurement, in which controllers finish their background work and write their stores.
REST_S = 10.0


def pace(count: int, per_s: float) -> Iterator[int]:
    """Yields the numbers up to `count` at a steady rate, and catches up after a delay."""
    started_s = time.monotonic()
    for number in range(count):
        yield number
        time.sleep(max(0, started_s + (number + 1) / per_s - time.monotonic()))


@contextmanager
def repeat_in_background(action: Callable[[], object], pause_s: float = 0.0) -> Iterator[None]:
    """Calls `action` in a thread after each pause. Leaving the block waits for the last call, and raises its error."""
    stopped = threading.Event()

    def run() -> None:
        while not stopped.wait(pause_s):
            action()

    with ThreadPoolExecutor(1) as thread:
        running = thread.submit(run)
        try:
            yield
        finally:
            stopped.set()
            running.result()


def count_indexed_nodes(deployment: Deployment, domain: str, matching: str = "") -> int | None:
    """Returns how many nodes match a filter at a domain's controller, or None while its index is out of date."""
    request = node_pb2.ListNodesRequest(filter=matching, page_size=1, view=node_pb2.NODE_VIEW_FULL)
    page = deployment.call(domain, request)
    return None if page.read_model.pending_node_count else int(page.total_size)
