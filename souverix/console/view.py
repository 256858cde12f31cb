"""The interface between page loaders and the renderer."""

from collections.abc import Awaitable, Callable, Mapping
from typing import Any, NamedTuple, cast

from souverix.client import ApiError, AsyncClient, StatusCode
from souverix.index_lag import track_index_lag

#: Loads a page's data, given the API client, the path parameters and the query parameters. May raise `ClientError`.
PageLoader = Callable[[AsyncClient, Mapping[str, str], Mapping[str, str]], Awaitable["PageView"]]


class PageView(NamedTuple):
    """The template and data for a page."""

    #: The template name, without the file extension.
    template: str
    title: str
    values: Mapping[str, Any]
    #: The ID of the domain that the page belongs to, if any. The breadcrumb shows this domain and its ancestors.
    domain: str = ""
    #: Whether the page polls for updates while it is open.
    is_live: bool = True
    #: The number of nodes whose latest changes the page may lack.
    pending_node_count: int = 0
    #: Whether the console has received fields from a newer release, which no page can show.
    is_console_outdated: bool = False


async def with_index_lag[T](loading: Awaitable[T]) -> T:
    """Awaits a page loader or request handler. If it returns a view, sets the view's `pending_node_count`."""
    with track_index_lag() as lag:
        result = await loading
    if isinstance(result, PageView):
        return cast("T", result._replace(pending_node_count=lag.pending_node_count))
    return result


async def ignore_invalid_argument[T](rpc: Awaitable[T]) -> T | None:
    """Awaits an RPC and returns its response, or None if it fails with INVALID_ARGUMENT."""
    try:
        return await rpc
    except ApiError as error:
        if error.code is not StatusCode.INVALID_ARGUMENT:
            raise
    return None
