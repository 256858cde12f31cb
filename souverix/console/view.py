"""What a page consists of, and what its function gets."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from typing import Any, NamedTuple, TypeVar

from souverix.client import AsyncClient, Refused, StatusCode

T = TypeVar("T")

#: Gathers what a page shows: the client, the parts of the path, and the query. Raises `ClientError`.
PageLoader = Callable[[AsyncClient, Mapping[str, str], Mapping[str, str]], Awaitable["View"]]


class View(NamedTuple):
    """A page before it is rendered."""

    #: Name of the template, without its ending.
    template: str
    title: str
    values: Mapping[str, Any]
    #: The domains above, from the root down, for the way back.
    path: tuple[str, ...] = ()
    #: Whether an open page updates itself.
    is_live: bool = True


async def if_understood(answer: Awaitable[T]) -> T | None:
    """Returns an answer, or None if the controller finds the request invalid."""
    try:
        return await answer
    except Refused as refused:
        if refused.code is not StatusCode.INVALID_ARGUMENT:
            raise
    return None
