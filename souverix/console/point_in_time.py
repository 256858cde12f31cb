"""Point-in-time views, in which links preserve the selected time and actions are disabled.

Both rules are applied to the rendered HTML, so that individual templates cannot miss them.
"""

import re
from urllib.parse import parse_qsl, urlencode, urlsplit

from markupsafe import escape

_ACTION_LINK_PATTERN = re.compile(r'<a [^>]*?href="/do/[^>]*>([^<]*)</a>')
#: Matches internal links up to their fragment, except the links to a live view.
_LINK_PATTERN = re.compile(r'(<a (?!class="now")[^>]*?href=")([/?](?:&#|[^"#])*)')
#: Matches GET forms, except the time picker.
_SEARCH_FORM = re.compile(r'<form(?! class="look-back")(?![^>]*method="post")[^>]*>')


def apply_point_in_time(html: str, as_of: str) -> str:
    """Adds the selected time to a page's links and search forms, and disables its action buttons."""
    query = urlencode({"at": as_of})

    def add_time(match: re.Match[str]) -> str:
        return f"{match[0]}{'&amp;' if '?' in match[2] else '?'}{query}"

    html = _ACTION_LINK_PATTERN.sub(r"<button disabled>\1</button>", html)
    html = _LINK_PATTERN.sub(add_time, html)
    return _SEARCH_FORM.sub(lambda match: f'{match[0]}<input type="hidden" name="at" value="{escape(as_of)}">', html)


def live_view_url(url: str) -> str:
    """Returns a URL without its `at` parameter."""
    parts = urlsplit(url)
    query = urlencode([(name, value) for name, value in parse_qsl(parts.query) if name != "at"])
    return f"{parts.path}?{query}" if query else parts.path
