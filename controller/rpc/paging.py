"""List pagination, and the tokens with which clients resume lists and watches.

A page token contains the last item of the previous page and a digest of the query. A token from a different query is
therefore rejected instead of returning the wrong page.
"""

import base64
import binascii
import hashlib
import json
from collections.abc import Callable, Iterable
from contextlib import aclosing
from dataclasses import dataclass
from typing import Any

from google.protobuf.message import Message

from controller.auth.methods import create_response
from controller.scheduling.sliced_scan import iter_in_slices
from federation.errors import InvalidField

DEFAULT_PAGE_SIZE = 100

#: Larger page sizes have no benefit and are clamped to this limit.
MAX_PAGE_SIZE = 1000

#: Maximum size of a page. gRPC clients accept 4 MiB by default, which leaves the other half for an oversized item and
#: the remaining response fields.
MAX_PAGE_BYTES = 2 * 1024 * 1024

#: Token format version. A token with a different version is rejected, and the client must start over.
TOKEN_VERSION = 1

#: Maximum token length. A valid token contains a digest and either an ID or about a dozen history positions.
MAX_TOKEN_BYTES = 4096

#: Request fields that select the page. They are not part of the query.
PAGING_FIELDS = ("page_size", "page_token", "resume_token")


@dataclass(frozen=True, slots=True)
class Page:
    """The requested part of a list."""

    size: int
    #: Sort key of the last item on the previous page; empty for the first page.
    after: str
    query: str

    def token(self, last: str) -> str:
        """Returns the token of the page that starts after `last`."""
        return encode_token(self.query, last)


class PageBudget:
    """Tracks a page's size against `MAX_PAGE_BYTES`."""

    __slots__ = ("_used_bytes",)

    def __init__(self) -> None:
        self._used_bytes = 0

    @property
    def is_full(self) -> bool:
        """Whether the page has reached its size limit."""
        return self._used_bytes >= MAX_PAGE_BYTES

    def try_add(self, message: Message) -> bool:
        """Adds a message to the page if it fits. The first message always fits."""
        size = message.ByteSize()
        if self._used_bytes and self._used_bytes + size > MAX_PAGE_BYTES:
            return False
        self._used_bytes += size
        return True


def get_effective_page_size(request: Any) -> int:
    """Returns the request's page size after applying the default and maximum. Raises `InvalidWrite`."""
    if request.page_size < 0:
        raise InvalidField("page_size", "must not be negative; omit it to use the default of 100")
    return min(request.page_size or DEFAULT_PAGE_SIZE, MAX_PAGE_SIZE)


def parse_page(request: Any) -> Page:
    """Parses a list request's pagination fields. Raises `InvalidField` if they are invalid."""
    size = get_effective_page_size(request)
    query = query_digest(request)
    if not request.page_token:
        return Page(size, "", query)
    token_query, after = decode_token(request.page_token, "page_token", str)
    if token_query != query:
        raise InvalidField("page_token", "belongs to a different query; retry without the token")
    return Page(size, after, query)


def paginate(request: Message, items: Iterable[str], to_message: Callable[[str], Message | None], **fields: Any) -> Any:
    """Builds one page of the response to a list request.

    Args:
        request: The list request. The first field of its response type receives the entries.
        items: The sort keys of all candidate entries, in ascending order.
        to_message: Converts a key to an entry, or returns None to skip it. Called only until the page is full.
        **fields: Values for the other response fields.

    Raises:
        InvalidWrite: If the page size or token is invalid.
    """
    page, budget, last_key = parse_page(request), PageBudget(), ""
    reply = create_response(request, **fields)
    entries = getattr(reply, reply.DESCRIPTOR.fields_by_number[1].name)
    for item in items:
        message = to_message(item) if item > page.after else None
        if message is None:
            continue
        if len(entries) == page.size or not budget.try_add(message):
            reply.next_page_token = page.token(last_key)
            break
        entries.append(message)
        last_key = item
    return reply


async def paginate_in_slices(
    request: Message,
    items: Iterable[str],
    to_message: Callable[[str], Message | None],
    *,
    slice_size: int | None = None,
    **fields: Any,
) -> Any:
    """Like `paginate`, but lets other tasks run after each slice of items. Use it if `to_message` is expensive."""
    page, messages = parse_page(request), {}
    candidates = (item for item in items if item > page.after)
    async with aclosing(iter_in_slices(candidates, slice_size)) as remaining:
        async for item in remaining:
            if (message := to_message(item)) is not None:
                messages[item] = message
            if len(messages) > page.size:
                break
    return paginate(request, messages, messages.get, **fields)


def query_digest(request: Message, *, scope: bytes = b"") -> str:
    """Returns a digest of the query without its page fields."""
    query = type(request)()
    query.CopyFrom(request)
    for name in PAGING_FIELDS:
        if name in query.DESCRIPTOR.fields_by_name:
            query.ClearField(name)
    preimage = f"{query.DESCRIPTOR.full_name}\0".encode() + scope
    return hashlib.sha256(preimage + query.SerializeToString(deterministic=True)).hexdigest()[:16]


def encode_token(query: str, position: object) -> str:
    """Encodes a position in a query's results as an opaque token."""
    data = json.dumps([TOKEN_VERSION, query, position]).encode()
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


def decode_token[T](token: str, field: str, kind: type[T]) -> tuple[str, T]:
    """Decodes a token into its query digest and position. Raises `InvalidWrite` if the token is invalid."""
    if len(token) <= MAX_TOKEN_BYTES:
        try:
            data = base64.b64decode(token, b"-_", padded=False, ignorechars=b"")
            match json.loads(data):
                case [version, str(query), position] if version == TOKEN_VERSION:
                    if isinstance(position, kind):
                        return query, position
        except (binascii.Error, ValueError, RecursionError) as error:
            raise build_invalid_token_error(field) from error
    raise build_invalid_token_error(field)


def build_invalid_token_error(field: str = "page_token") -> InvalidField:
    """Returns the error for an invalid page or resume token."""
    return InvalidField(field, "was not issued by this service; retry without the token")
