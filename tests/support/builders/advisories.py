"""Reads the cases in `tests/advisory_cases`, and builds synthetic advisories."""

import json
from pathlib import Path
from typing import Any

CASES = Path(__file__).parents[2] / "advisory_cases"


def read_case(name: str) -> bytes:
    """Returns a case file, such as "osv-withdrawn"."""
    return (CASES / f"{name}.json").read_bytes()


def osv_affected(ecosystem: str, name: str, events: str, **fields: Any) -> dict[str, Any]:
    """Returns an `affected` entry of an OSV record. `events` is a string such as "introduced=0 fixed=1.2"."""
    pairs = (event.split("=") for event in events.split())
    ranges = [{"type": "ECOSYSTEM", "events": [{kind: version} for kind, version in pairs]}]
    return {"package": {"ecosystem": ecosystem, "name": name}, "ranges": ranges, **fields}


def osv_record(id_: str, *entries: dict[str, Any], **fields: Any) -> bytes:
    """Returns an OSV record."""
    whole = {"id": id_, "modified": "2026-01-01T00:00:00Z", "affected": entries, **fields}
    return json.dumps(whole).encode()
