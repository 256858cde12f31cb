"""Point-in-time pages are read-only and link to other pages at the same time."""

import pytest

from souverix.console.point_in_time import apply_point_in_time, live_view_url

AT = "2026-12-24T08:00"
KEPT = "at=2026-12-24T08%3A00"


@pytest.mark.parametrize(
    ("given", "expected"),
    [
        ('<a href="/nodes/n1">', f'<a href="/nodes/n1?{KEPT}">'),
        ('<a class="button" href="?page=2">', f'<a class="button" href="?page=2&amp;{KEPT}">'),
        ('<a class="now" href="/nodes/n1">', '<a class="now" href="/nodes/n1">'),
        ('<a class="skip" href="#page">', '<a class="skip" href="#page">'),
        ('<a class="button" href="/do/snooze?name=x">Snooze</a>', "<button disabled>Snooze</button>"),
        ('<form method="post">', '<form method="post">'),
        ('<form class="look-back">', '<form class="look-back">'),
        ('<form action="/find">', f'<form action="/find"><input type="hidden" name="at" value="{AT}">'),
    ],
)  # fmt: skip
def test_time_is_preserved_and_actions_are_disabled(given: str, expected: str) -> None:
    assert apply_point_in_time(given, AT) == expected


def test_link_to_the_live_view_preserves_other_parameters() -> None:
    assert live_view_url(f"/domains/a/nodes?filter=id+%3D+n1&at={AT}") == "/domains/a/nodes?filter=id+%3D+n1"
    assert live_view_url(f"/?at={AT}") == "/"
