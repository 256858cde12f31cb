"""Performs the log reads for the I/O-free search generators in the `federation` package."""

from controller.replica.replica import Replica
from federation.sync.fork_search import LogQuery


async def search_log[T](replica: Replica, search: LogQuery[T]) -> T:
    """Runs `search`, supplying each commit that it requests, and returns its result. Raises `LogError`."""
    try:
        offset = next(search)
        while True:
            [commit] = await replica.read_commits(offset, 1)
            offset = search.send(commit)
    except StopIteration as done:
        result: T = done.value
        return result
