#!/bin/sh
# osv-scanner 2.2.2: offline, a Debian package in an SBOM is judged by the advisories of all releases of Debian.
#
# One would guess: a package URL with `distro=debian-12` is compared with the entries for "Debian:12". The scanner reads it as a
# package of "Debian", and also applies the entry for Debian 13. So a package that has the fix of its own release is reported.
#
# Why it matters: stable releases get backported fixes, whose versions are lower than the fix in the next release. Each of them
# is a false alarm, so the scanner is no reference for Debian SBOMs. The record and the package here are invented.
set -eu
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
cd "$scratch"
micromamba create --quiet --yes --prefix "$scratch/environment" --channel conda-forge osv-scanner=2.2.2
python3 - <<'PYTHON'
import json
import os
import subprocess
import zipfile


def reported(fixes):
    affected = [
        {
            "package": {"ecosystem": ecosystem, "name": "larch"},
            "ranges": [{"type": "ECOSYSTEM", "events": [{"introduced": "0"}, {"fixed": fixed}]}],
        }
        for ecosystem, fixed in fixes.items()
    ]
    record = {"id": "x_TEST-1", "modified": "2026-01-01T00:00:00Z", "affected": affected}
    with zipfile.ZipFile("osv-scanner/Debian/all.zip", "w") as archive:
        archive.writestr("x_TEST-1.json", json.dumps(record))
    done = subprocess.run(
        ["environment/bin/osv-scanner", "scan", "source", "--offline", "--format=json", "--lockfile=host.cdx.json"],
        env={"OSV_SCANNER_LOCAL_DB_CACHE_DIRECTORY": os.getcwd()},
        capture_output=True,
    )
    packages = [each["package"] for result in json.loads(done.stdout)["results"] for each in result["packages"]]
    print("fixed in", fixes, "-> reported:", packages)
    return [each["ecosystem"] for each in packages]


os.makedirs("osv-scanner/Debian")
purl = "pkg:deb/debian/larch@2.4-3%2Bdeb12u2?arch=amd64&distro=debian-12"
component = {"type": "library", "name": "larch", "version": "2.4-3+deb12u2", "purl": purl}
with open("host.cdx.json", "w") as sbom:
    json.dump({"bomFormat": "CycloneDX", "specVersion": "1.6", "components": [component]}, sbom)
assert reported({"Debian:12": "2.4-3+deb12u2"}) == []
assert reported({"Debian:12": "2.4-3+deb12u2", "Debian:13": "2.6-1"}) == ["Debian"]
PYTHON
