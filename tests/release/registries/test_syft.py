"""SBOMs produced by the real syft give the same results in both formats."""

import io
import json
import zipfile
from pathlib import Path

from controller.features.supply.sboms.query import parse_package_query
from controller.features.supply.sboms.sbom import read_sbom
from controller.features.supply.sboms.store import SbomStore
from tests.conftest import find_program
from tests.support.builders.images import Blobs
from tests.support.processes.registry import Registry, run
from tools.lab.layers import layer

LOG4J = "pkg:maven/org.apache.logging.log4j/log4j-core"
LIBSSL = "pkg:deb/debian/libssl3@3.0.11-1~deb12u2?distro=debian-12"

ANSWERS = {
    (LOG4J, "[2.0,2.17.1)"): [f"{LOG4J}@2.14.1"],
    ("log4j-core", "<2.17.1"): [f"{LOG4J}@2.14.1"],
    ("pkg:deb/debian/openssl?arch=source&distro=bookworm", "<3.0.13"): [LIBSSL],
    ("pkg:deb/debian/openssl?distro=debian-13", "<3.5"): [],
    ("pkg:npm/two-licences", ""): ["pkg:npm/two-licences@1.0.0"],
}


def system_files() -> dict[str, bytes]:
    jar = io.BytesIO()
    with zipfile.ZipFile(jar, "w") as archive:
        archive.writestr("META-INF/MANIFEST.MF", "Manifest-Version: 1.0\n")
        archive.writestr(
            "META-INF/maven/org.apache.logging.log4j/log4j-core/pom.properties",
            "groupId=org.apache.logging.log4j\nartifactId=log4j-core\nversion=2.14.1\n",
        )
    licences = [{"type": "MIT"}, {"type": "Apache-2.0 OR ISC"}]
    module = {"name": "two-licences", "version": "1.0.0", "licenses": licences}
    return {
        "etc/os-release": b'ID=debian\nVERSION_ID="12"\n',
        "var/lib/dpkg/status": b"Package: libssl3\nStatus: install ok installed\nArchitecture: amd64\n"
        b"Source: openssl\nVersion: 3.0.11-1~deb12u2\n\n",
        "app/log4j-core-2.14.1.jar": jar.getvalue(),
        "app/node_modules/two-licences/package.json": json.dumps(module).encode(),
    }


def test_both_formats_give_the_same_answers(registry: Registry, tmp_path: Path) -> None:
    blobs = Blobs()
    manifest = blobs.manifest("amd64", layer(system_files()))
    image = registry.push(blobs, manifest["digest"], "sboms/web:1")
    formats = {"cyclonedx-json": "application/vnd.cyclonedx+json", "spdx-json": "application/spdx+json"}
    outputs = [f"--output={form}={form}" for form in formats]
    run(find_program("syft"), "scan", *outputs, f"registry:{image}", home=tmp_path)

    for form, media_type in formats.items():
        sbom = read_sbom((tmp_path / form).read_bytes())
        # In SPDX, the image itself is a package, too.
        assert sbom.covers - {"oci"} == {"deb", "maven", "npm"}
        assert sbom.media_type == media_type
        store = SbomStore(tmp_path / f"{form}.sqlite")
        store.add([(form, sbom)])
        found = {question: store.find(parse_package_query(*question)) for question in ANSWERS}
        store.close()
        for question, purls in ANSWERS.items():
            assert [version.purl for version in found[question].versions] == purls
            assert found[question].affected.tolist() == [bool(purls)]
