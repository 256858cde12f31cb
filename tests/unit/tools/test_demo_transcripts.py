"""The README check ignores IDs and times, and detects every other difference."""

import pytest

from tools.demo.transcripts import Step, sessions_in


def test_console_blocks_are_split_into_commands_and_output() -> None:
    page = "```sh\nmake\n```\n```console\n$ a \\\n  b\none\n\ntwo\n$ c\n```\ntext\n```console\n$ d\n```\n"

    assert sessions_in(page) == [[Step("a \\\n  b", "one\n\ntwo"), Step("c")], [Step("d")]]


@pytest.mark.parametrize(
    ("shown", "output", "matches"),
    [
        ("etag 3d41880c64b283f54eb9  0s", "etag 67bfad14cc056f493390 1m30s\n", True),
        ("2026-01-01T05:41:31.253Z a/1/audit/48", "2027-02-02T00:00:00Z a/1/audit/7", True),
        ("a\n...\nd", "a\nb\nc\nd", True),
        ("a\n...\nd", "a\nd", True),
        ("a\n...\nd", "d\na", False),
        ("a", "a\nb", False),
        ("a", "", False),
        ("channel 36", "channel 1", False),
        ("by global-control", "by zone-a1-control", False),
        ("...\n1 SUCCEEDED", "11 SUCCEEDED", False),
    ],
)
def test_output_is_compared(shown: str, output: str, matches: bool) -> None:
    assert Step("command", shown).matches(output) == matches
