"""Advisory matching on generated records agrees with dpkg for Debian, and with osv-scanner for PyPI and Go."""

import functools
import json
import random
import subprocess
from collections import Counter
from itertools import pairwise, product
from pathlib import Path
from typing import Any
from urllib.parse import quote

import pytest

from controller.features.advisories.osv.evaluation import MatchStatus, evaluate
from controller.features.advisories.osv.records import read_advisory
from controller.features.supply.sboms.component import SbomComponent
from controller.features.supply.sboms.purls import Package
from controller.features.supply.sboms.sbom import read_sbom
from tests.conftest import find_program
from tests.support.builders.advisories import osv_affected, osv_record
from tools.lab.osv_scanner import sbom_of, scan, write_archive

RECORDS = 200
VERSIONS = 60

#: The parts of versions. No two combinations for PyPI or Go are equal: OSV does not order events at one version.
PARTS = {
    "Debian": (
        ("", "", "0:", "1:"),
        ("0", "1.9", "1.09", "1.10"),
        ("", "~rc1", "~~", "a", "+dfsg", ".0"),
        ("", "-0", "-1", "-1+deb12u2", "-1+deb12u10", "-1~deb12u1", "-1.1", "-1-1"),
    ),
    "PyPI": (
        ("", "1!"),
        ("0.0", "1.9", "1.10", "1.10.0.1"),
        ("", "a1", "b2", "rc1", "rc10"),
        ("", ".post1"),
        ("", ".dev3"),
    ),
    "Go": (
        ("0.", "1."),
        ("0.0", "9.1", "9.10", "10.0"),
        ("", "-rc.2", "-rc.10", "-rc2", "-rc10", "-beta", "-1", "-0.20210921155107-089bfa567519"),
    ),
}


def some_versions(ecosystem: str, rng: random.Random) -> list[str]:
    versions = {"".join(parts) for parts in product(*PARTS[ecosystem])} - {"0"}
    return rng.sample(sorted(versions), VERSIONS)


def test_debian_agrees_with_dpkg() -> None:
    """osv-scanner 2.2 is no oracle for Debian, because it applies the advisories of every release to an SBOM."""
    dpkg, rng = find_program("dpkg"), random.Random(1)

    @functools.cache
    def is_below(one: str, other: str) -> bool:
        done = subprocess.run([dpkg, "--compare-versions", one, "lt", other], check=False)
        assert done.returncode in (0, 1)
        return done.returncode == 0

    versions = some_versions("Debian", rng)
    versions.sort(key=functools.cmp_to_key(lambda one, other: -is_below(one, other)))
    rank = {"0": -1, versions[0]: 0}
    for lower, version in pairwise(versions):
        rank[version] = rank[lower] + is_below(lower, version)
    distinct = list({rank[version]: version for version in versions}.values())
    assert len(distinct) < len(versions), "some versions have two spellings"

    for _ in range(RECORDS):
        bounds = sorted(rng.sample(distinct, rng.choice((2, 4, 6))), key=rank.__getitem__)
        bounds[0] = rng.choice(("0", bounds[0]))
        kind = rng.choice(("fixed", "last_affected"))
        pairs = list(zip(bounds[::2], bounds[1::2], strict=True))
        events = [bound for first, end in pairs for bound in (f"introduced={first}", f"{kind}={end}")]
        rng.shuffle(events)
        entry = osv_affected("Debian:12", "oak", " ".join(events))
        advisory = read_advisory(osv_record("x_1", osv_affected("Debian:13", "oak", "introduced=0"), entry))
        for version in versions:
            expected = (MatchStatus.NOT_AFFECTED, "")
            for first, end in pairs:
                if rank[first] <= rank[version] < rank[end] + (kind == "last_affected"):
                    expected = (MatchStatus.AFFECTED, end if kind == "fixed" else "")
            binary = SbomComponent(Package("deb", "debian", "liboak1"), "9:9", "oak", version, "12")
            assert evaluate(advisory, binary)[:2] == expected, (version, events)


def any_entry(ecosystem: str, name: str, versions: list[str], rng: random.Random) -> dict[str, Any]:
    """Returns an entry whose events are in any order, and need not alternate."""
    first, *others = rng.sample(versions, rng.randint(1, 6))
    end = rng.choice(("fixed", "last_affected"))
    events = [f"introduced={rng.choice(('0', first))}"]
    events += [f"{rng.choice(('introduced', end, end))}={version}" for version in others]
    rng.shuffle(events)
    entry = osv_affected(ecosystem, name, " ".join(events))
    if ecosystem == "Go":
        entry["ranges"][0]["type"] = "SEMVER"
    else:
        entry["versions"] = rng.sample(versions, rng.randint(0, 2))
    return entry


@pytest.mark.parametrize(
    ("ecosystem", "name", "purl"),
    [("PyPI", "oak", "pkg:pypi/oak@"), ("Go", "example.org/oak", "pkg:golang/example.org/oak@v")],
)
def test_languages_agree_with_osv_scanner(ecosystem: str, name: str, purl: str, tmp_path: Path) -> None:
    rng = random.Random(1)
    versions = some_versions(ecosystem, rng)
    records = []
    for number in range(RECORDS):
        names = rng.choices((name, name, f"{name}-other"), k=rng.randint(1, 2))
        entries = [any_entry(ecosystem, name, versions, rng) for name in names]
        withdrawn = {} if number % 20 else {"withdrawn": "2026-01-01T00:00:00Z"}
        records.append(osv_record(f"x_TEST-{number}", *entries, **withdrawn))
    write_archive(tmp_path, ecosystem, map(json.loads, records))
    sbom = sbom_of(purl + quote(version) for version in versions)

    theirs = scan(find_program("osv-scanner"), tmp_path, sbom)
    ours = {
        (advisory.id, component.version): evaluate(advisory, component).status
        for advisory, component in product(map(read_advisory, records), read_sbom(sbom).components)
    }
    found = {pair for pair, status in ours.items() if status is MatchStatus.AFFECTED}
    assert found == {(entry.advisory, entry.version) for entry in theirs}
    counts = Counter(ours.values())
    assert min(counts[MatchStatus.AFFECTED], counts[MatchStatus.NOT_AFFECTED]) > RECORDS * VERSIONS / 4
    assert not counts[MatchStatus.UNKNOWN]
