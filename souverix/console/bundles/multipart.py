"""Adapts the callbacks of python-multipart's streaming parser to an asynchronous iterator.

`Request.form` stores every file in /tmp, which is often in memory, before it returns any field. The console must check
the CSRF token and the free space first, and store the files on disk.
"""

from collections.abc import AsyncGenerator
from typing import NamedTuple

from python_multipart.exceptions import FormParserError
from python_multipart.multipart import MultipartParser, parse_options_header
from starlette.requests import ClientDisconnect, Request

from souverix.client import BadInput

#: Longer file names are truncated.
MAX_NAME_CHARS = 255


class PartStart(NamedTuple):
    """The start of a form field. `file_name` is empty unless the field contains a file."""

    file_name: str


async def iter_parts(request: Request) -> AsyncGenerator[PartStart | bytes]:
    """Yields a `PartStart` for each field of a multipart form, followed by chunks of the field's value.

    Raises:
        BadInput: If the body is malformed or incomplete.
    """
    _, options = parse_options_header(request.headers.get("Content-Type"))
    if not (boundary := options.get(b"boundary")):
        raise BadInput("the request is not a file upload")
    events: list[PartStart | bytes] = []
    header, headers = bytearray(), list[bytes]()
    is_complete = False

    def end_header() -> None:
        headers.append(bytes(header))
        header.clear()

    def start_part() -> None:
        # Only Content-Disposition has a `filename` option, so the header names do not matter.
        name = b"".join(parse_options_header(value)[1].get(b"filename", b"") for value in headers)
        events.append(PartStart(name.decode(errors="replace")[:MAX_NAME_CHARS]))
        headers.clear()

    def end_form() -> None:
        nonlocal is_complete
        is_complete = True

    try:
        parser = MultipartParser(
            boundary,
            {
                "on_header_value": lambda data, start, end: header.extend(data[start:end]),
                "on_header_end": end_header,
                "on_headers_finished": start_part,
                "on_part_data": lambda data, start, end: events.append(data[start:end]),
                "on_end": end_form,
            },
        )
        async for chunk in request.stream():
            parser.write(chunk)
            for event in events:
                yield event
            events.clear()
    except FormParserError as error:
        raise BadInput(f"the upload is malformed ({error})") from error
    except ClientDisconnect:
        is_complete = False
    if not is_complete:
        raise BadInput("the upload was interrupted", "upload the files again")
