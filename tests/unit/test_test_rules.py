"""Rules for the tests themselves: they never sleep, do not import each other, and have smoke tests."""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

TESTS = Path(__file__).resolve().parents[1]

#: The files that may sleep outside a loop that waits for a condition, and why.
MAY_SLEEP = {
    "clock.py": "the time is its own",
    "gated_log.py": "the duration of an append, on the virtual clock",
    "memory_kafka.py": "the duration of a transaction, on the virtual clock",
    "slow_memory_link.py": "the delay of a line, on the clock of tests",
    "test_air_gap_review.py": "a slow import or export, on the virtual clock",
    "test_api_keepalive.py": "the interval between two pings, by the clock of gRPC's transport",
    "test_clock.py": "tests the virtual clock itself",
    "test_contacts.py": "the round trips and gaps of a link, on the virtual clock",
    "test_etcd_quota.py": "a lease outlives its time to live by the clock of etcd",
    "test_gate.py": "a slow link, on the virtual clock",
    "test_omissions.py": "a slow first report, on the virtual clock",
    "test_journal.py": "the time that a request takes to reach the journal, on the virtual clock",
    "test_hostile_relays.py": "a relay holds a command back from a real agent",
    "test_packet_loss.py": "acknowledgements cross a link, by the clock of the kernel's TCP",
    "test_store_copies.py": "copies catch a writing thread at different points",
    "test_backlog_holds.py": "a slow import or sync, on the virtual clock",
}

IMPORT_OF_A_TEST = re.compile(r"^\s*(from tests\b.*\btest_|import tests\b.*\btest_)", re.MULTILINE)


def sleeps(node: ast.AST) -> Iterator[int]:
    """Yields the lines with sleeps, except for those in `while` loops and `sleep(0)`, which only yields."""
    if isinstance(node, ast.Call) and re.fullmatch(r"(asyncio\.|time\.)?sleep", ast.unparse(node.func)):
        if ast.unparse(node.args[0]) != "0":
            yield node.lineno
    elif not isinstance(node, ast.While):
        for child in ast.iter_child_nodes(node):
            yield from sleeps(child)


@pytest.fixture(scope="module")
def sources() -> dict[Path, str]:
    return {path: path.read_text() for path in TESTS.rglob("*.py")}


def test_no_test_sleeps(sources: dict[Path, str]) -> None:
    """Use `until`, `wait_until`, or the fixture `clock`."""
    sleeping = {
        path.name: lines
        for path, source in sources.items()
        if "sleep(" in source and (lines := list(sleeps(ast.parse(source))))
    }
    assert sleeping.keys() == MAY_SLEEP.keys(), sleeping


def test_no_module_imports_a_test_module(sources: dict[Path, str]) -> None:
    """Move shared code to a helper module."""
    assert not [path for path, source in sources.items() if IMPORT_OF_A_TEST.search(source)]


def test_every_feature_in_the_readme_has_a_smoke_test(sources: dict[Path, str]) -> None:
    """Mark a short fleet test with `pytest.mark.smoke(AREA)`, so that `make test` runs it."""
    table = (TESTS.parent / "README.md").read_text().partition("## Features")[2].partition("\n## ")[0]
    fleet_tests = "".join(source for path, source in sources.items() if TESTS / "fleet" in path.parents)
    areas = set(re.findall(r"^\| \[(.+?)\]", table, re.MULTILINE))
    assert "Federation" in areas
    assert set(re.findall(r'^@pytest\.mark\.smoke\("(.+)"\)', fleet_tests, re.MULTILINE)) == areas
