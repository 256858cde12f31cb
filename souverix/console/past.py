"""Pages of a past time. Their links lead to other pages of that time, and their actions are off.

This is done to the finished page, so that no template can forget it.
"""

from __future__ import annotations

import re
from urllib.parse import parse_qsl, urlencode, urlsplit

from markupsafe import escape

_ACTION = re.compile(r'<a [^>]*?href="/do/[^>]*>([^<]*)</a>')
#: A link within the console, except the one back to the present.
_LINK = re.compile(r'(<a (?!class="now")[^>]*?href=")([/?][^"]*)')
#: A form that leads to a page, except the one that chooses the time.
_SEARCH_FORM = re.compile(r'<form(?! class="look-back")(?![^>]*method="post")[^>]*>')


def keep_time(html: str, at: str) -> str:
    """Returns a page that keeps the chosen time when somebody follows its links or sends its search forms."""
    query = urlencode({"at": at})

    def link(found: re.Match[str]) -> str:
        return f"{found[0]}{'&amp;' if '?' in found[2] else '?'}{query}"

    html = _ACTION.sub(r"<button disabled>\1</button>", html)
    html = _LINK.sub(link, html)
    return _SEARCH_FORM.sub(
        lambda found: f'{found[0]}<input type="hidden" name="at" value="{escape(at)}">', html
    )


def in_present(address: str) -> str:
    """Returns the address of the same page without a chosen time."""
    parts = urlsplit(address)
    query = urlencode([(name, value) for name, value in parse_qsl(parts.query) if name != "at"])
    return f"{parts.path}?{query}" if query else parts.path
