"""Reads the initial contents of a watch."""

from itertools import takewhile
from typing import Any


def read_snapshot(watch: Any) -> list[Any]:
    """Returns the resources that a watch call sends before its first bookmark, and cancels the call."""
    responses = list(takewhile(lambda response: not response.HasField("bookmark"), watch))
    watch.cancel()
    return [response.changed for response in responses]
