"""Pages of lists, and the tokens with which clients continue lists and watches.

A page token names the last item of the previous page. It is bound to the query by a digest, so a token of
another query is refused instead of returning a wrong page.
"""

from __future__ import annotations

import base64
import binascii
import hashlib
import json
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any, TypeVar

from google.protobuf.message import Message

from controller.auth.methods import create_response
from federation.errors import InvalidField

T = TypeVar("T")

DEFAULT_PAGE_SIZE = 100

#: Larger page sizes are reduced to this limit; more items at once have no benefit.
MAX_PAGE_SIZE = 1000

#: Maximum size of a page in bytes; the page ends before the item that would exceed it. gRPC clients accept
#: messages of up to 4 MiB by default. The other half is left for one item of any size and for the other
#: fields of the response.
MAX_PAGE_BYTES = 2 * 1024 * 1024

#: Version of the token format. Tokens of another version are refused, and the client starts again.
TOKEN_VERSION = 1

#: Maximum length of a token, in bytes. Valid tokens hold a digest and an id, or about a dozen positions in
#: a history.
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
    """Counts the bytes of one page."""

    __slots__ = ("_used_bytes",)

    def __init__(self) -> None:
        self._used_bytes = 0

    @property
    def is_full(self) -> bool:
        """Tells whether the page is full."""
        return self._used_bytes >= MAX_PAGE_BYTES

    def try_add(self, message: Message) -> bool:
        """Adds a message to the page if it fits. The first message always fits."""
        size = message.ByteSize()
        if self._used_bytes and self._used_bytes + size > MAX_PAGE_BYTES:
            return False
        self._used_bytes += size
        return True


def size_of(request: Any) -> int:
    """Returns how many entries a request asks for. Raises `InvalidWrite`."""
    if request.page_size < 0:
        raise InvalidField("page_size", "is negative; leave it out for 100")
    return min(request.page_size or DEFAULT_PAGE_SIZE, MAX_PAGE_SIZE)


def page_of(request: Any) -> Page:
    """Returns the page that a list request asks for. Raises `InvalidWrite`, which names the field."""
    size = size_of(request)
    query = query_digest(request)
    if not request.page_token:
        return Page(size, "", query)
    token_query, after = read_token(request.page_token, "page_token", str)
    if token_query != query:
        raise InvalidField(
            "page_token", "belongs to a query with other fields; start again without it"
        )
    return Page(size, after, query)


def listed(
    request: Message,
    items: Iterable[str],
    to_message: Callable[[str], Message | None],
    **fields: Any,
) -> Any:
    """Returns the response to a list request. Its first field holds the items of the page; `fields` are the others.

    `items` must be in order, and are their own sort keys. `to_message` converts an item to a message, or returns None
    if the list leaves it out. It is called only until the page is full. Raises `InvalidWrite`.
    """
    page, budget, last = page_of(request), PageBudget(), ""
    reply = create_response(request, **fields)
    entries = getattr(reply, reply.DESCRIPTOR.fields_by_number[1].name)
    for item in items:
        message = to_message(item) if item > page.after else None
        if message is None:
            continue
        if len(entries) == page.size or not budget.try_add(message):
            reply.next_page_token = page.token(last)
            break
        entries.append(message)
        last = item
    return reply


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
    """Returns an opaque token for a position in the answer to a query."""
    data = json.dumps([TOKEN_VERSION, query, position]).encode()
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


def read_token(token: str, field: str, kind: type[T]) -> tuple[str, T]:
    """Returns the query and the position in a token. Raises `InvalidWrite` if the token was not made here."""
    if len(token) <= MAX_TOKEN_BYTES:
        try:
            data = base64.b64decode(token + "=" * (-len(token) % 4), b"-_", validate=True)
            match json.loads(data):
                case [version, str(query), position] if version == TOKEN_VERSION:
                    if isinstance(position, kind):
                        return query, position
        except (binascii.Error, ValueError) as error:
            raise bad_token(field) from error
    raise bad_token(field)


def bad_token(field: str = "page_token") -> InvalidField:
    """Returns the refusal of a token that was not made here."""
    return InvalidField(field, "was not issued by this service; start again without it")
