"""Tests parsing, validation and grouping of OSV records."""

import json
from collections.abc import Iterator
from itertools import permutations
from typing import Any

import pytest

from controller.features.advisories.osv.evaluation import evaluate
from controller.features.advisories.osv.records import MAX_EVENTS, InvalidAdvisory, read_advisory
from controller.features.advisories.osv.severity import SeverityLevel
from controller.features.advisories.osv.vulnerabilities import vulnerability_names
from controller.features.supply.sboms.sbom import read_sbom
from tests.support.builders.advisories import osv_affected, osv_record, read_case

OAK = osv_affected("PyPI", "oak", "introduced=0")
V2 = {"type": "CVSS_V2", "score": "AV:N/AC:L/Au:N/C:C/I:C/A:C"}
V3 = {"type": "CVSS_V3", "score": "CVSS:3.1/AV:N/AC:L/PR:N/UI:N/S:U/C:N/I:N/A:H"}
V4 = {"type": "CVSS_V4", "score": "CVSS:4.0/AV:N/AC:L/AT:N/PR:N/UI:N/VC:H/VI:H/VA:H/SC:N/SI:N/SA:N"}


@pytest.mark.parametrize(
    ("content", "reason"),
    [
        (b"{", "not valid JSON"),
        (b"\xff", "not valid JSON"),
        (b"[]", "not a JSON object"),
        (osv_record("../x"), "id: "),
        (osv_record("x_1", modified="today"), "modified: 'today' is not a valid timestamp"),
        (osv_record("x_1", withdrawn="no"), "withdrawn: "),
        (osv_record("x_1", schema_version="2.0.0"), "schema_version: "),
        (osv_record("x_1", aliases="CVE-2099-1"), "aliases: expected a list"),
        (osv_record("x_1", osv_affected("PyPI", "", "introduced=0")), "package.name: "),
        (osv_record("x_1", osv_affected("PyPI", "oak", "patched=1")), "'patched' is not one of"),
        (osv_record("x_1", *[OAK] * (MAX_EVENTS + 1)), "oak has more than"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_invalid_record_is_rejected_with_a_reason(content: bytes, reason: str) -> None:
    with pytest.raises(InvalidAdvisory, match=reason):
        read_advisory(content)


def variants(value: Any) -> Iterator[Any]:
    """Yields the value with each of its parts replaced by values of other shapes."""
    yield from (None, 1, "", "\ud800", [], [[]], {}, {"a": None})
    if isinstance(value, dict):
        yield from (value | {name: new} for name, old in value.items() for new in variants(old))
    elif isinstance(value, list):
        for at, old in enumerate(value):
            yield from ([*value[:at], new, *value[at + 1 :]] for new in variants(old))


def test_arbitrary_record_is_either_rejected_or_usable() -> None:
    (component,) = read_sbom(read_case("sbom-ubuntu-22.04")).components
    statuses = set()
    for variant in variants(json.loads(read_case("osv-ubuntu-purl-names-the-fix"))):
        try:
            advisory = read_advisory(json.dumps(variant).encode())
        except InvalidAdvisory as error:
            texts = [str(error)]
        else:
            verdict = evaluate(advisory, component)
            statuses.add(verdict.status)
            texts = [advisory.summary, *advisory.ids, *advisory.ecosystems, verdict.fixed_version]
        assert "".join(texts).isprintable()
    assert len(statuses) == 3


def test_timestamps_and_summary_are_parsed() -> None:
    times = {"modified": "1970-01-01T01:00:01.234567891+01:00", "withdrawn": "0001-01-01T00:00:00Z"}
    advisory = read_advisory(osv_record("x_1", details="Two\n\x1blines", **times))
    assert (advisory.modified_ms, advisory.is_withdrawn) == (1234, False)
    assert advisory.summary == "Two lines"


@pytest.mark.parametrize(
    ("of_record", "of_entry", "severity"),
    [
        ({}, {}, (SeverityLevel.UNKNOWN, 0)),
        ({"severity": [V3 | {"score": "7.5"}]}, {}, (SeverityLevel.UNKNOWN, 0)),
        ({"severity": [V2]}, {}, (SeverityLevel.HIGH, 10)),
        ({"severity": [V2, V3]}, {}, (SeverityLevel.HIGH, 7.5)),
        ({}, {"severity": [V4]}, (SeverityLevel.CRITICAL, 9.3)),
        ({"database_specific": {"severity": "MODERATE"}}, {}, (SeverityLevel.MEDIUM, 0)),
        ({"severity": [V3]}, {"ecosystem_specific": {"urgency": "low**"}}, (SeverityLevel.LOW, 0)),
        ({"severity": [V3]}, {"ecosystem_specific": {"urgency": "high"}}, (SeverityLevel.HIGH, 7.5)),
        ({"severity": [V3]}, {"ecosystem_specific": {"urgency": "end-of-life"}}, (SeverityLevel.HIGH, 7.5)),
    ],
)
def test_severity_is_parsed(
    of_record: dict[str, Any], of_entry: dict[str, Any], severity: tuple[SeverityLevel, float]
) -> None:
    ((entry,),) = read_advisory(osv_record("x_1", OAK | of_entry, **of_record)).entries.values()
    assert entry.severity == severity


def test_records_are_grouped_by_aliases_and_upstream_but_not_by_related() -> None:
    records = (
        osv_record("GHSA-1", OAK, aliases=["CVE-2099-1"]),
        osv_record("PYSEC-1", OAK, aliases=["GHSA-1"]),
        osv_record("PYSEC-2", OAK, aliases=["GHSA-2"], related=["CVE-2099-1"]),
        osv_record("DSA-1", OAK, upstream=["PYSEC-1", "PYSEC-2"]),
        osv_record("x_1", aliases=["GHSA-2", "CVE-2099-1"], withdrawn="2026-01-01T00:00:00Z"),
    )
    for advisories in permutations(map(read_advisory, records)):
        assert vulnerability_names(advisories) == {
            "GHSA-1": ("CVE-2099-1",),
            "PYSEC-1": ("CVE-2099-1",),
            "PYSEC-2": ("GHSA-2",),
            "DSA-1": ("CVE-2099-1", "GHSA-2"),
            "x_1": ("CVE-2099-1",),
        }
