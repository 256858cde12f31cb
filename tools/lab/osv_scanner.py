"""Runs osv-scanner offline, on advisory archives that the caller provides."""

import json
import subprocess
import zipfile
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, NamedTuple

#: The scan timeout. Each scan rereads all archives, which takes seconds.
SCAN_LIMIT_S = 600


class Found(NamedTuple):
    """An advisory that affects a package."""

    ecosystem: str
    name: str
    version: str
    advisory: str


def write_archive(database: Path, ecosystem: str, records: Iterable[Mapping[str, Any]]) -> Path:
    """Writes the archive of an ecosystem as OSV publishes it, where the scanner looks for it."""
    path = database / "osv-scanner" / ecosystem / "all.zip"
    path.parent.mkdir(parents=True)
    with zipfile.ZipFile(path, "w", zipfile.ZIP_DEFLATED) as archive:
        for record in records:
            archive.writestr(f"{record['id']}.json", json.dumps(record))
    return path


def sbom_of(purls: Iterable[str]) -> bytes:
    """Returns a CycloneDX document with these packages."""
    components = [{"type": "library", "name": purl, "purl": purl} for purl in purls]
    document = {"bomFormat": "CycloneDX", "specVersion": "1.6", "components": components}
    return json.dumps(document).encode()


def scan(program: Path | str, database: Path, sbom: bytes) -> set[Found]:
    """Scans one SBOM in one call. Raises `RuntimeError` if the scanner fails."""
    path = database / "scanned.cdx.json"
    path.write_bytes(sbom)
    done = subprocess.run(
        [program, "scan", "source", "--offline", "--format=json", f"--lockfile={path}"],
        env={"OSV_SCANNER_LOCAL_DB_CACHE_DIRECTORY": str(database)},
        capture_output=True,
        timeout=SCAN_LIMIT_S,
        check=False,
    )
    if done.returncode not in (0, 1):  # Exit code 1 means that there are findings.
        raise RuntimeError(f"osv-scanner failed: {done.stderr.decode()[-1000:]}")
    return {
        Found(package["ecosystem"], package["name"], package["version"], advisory["id"])
        for result in json.loads(done.stdout)["results"]
        for entry in result["packages"]
        for package in [entry["package"]]
        for advisory in entry["vulnerabilities"]
    }
