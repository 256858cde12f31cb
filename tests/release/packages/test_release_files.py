"""The files of `make release`, assembled from the packages that `make packages` has already built."""

import json
import subprocess
from pathlib import Path

import pytest

from controller.features.supply.sboms.sbom import read_sbom
from tests.support.processes.remote_hosts import BUILT, built_packages
from tools.packages.environments import PROJECT
from tools.packages.release import assemble_release

pytestmark = pytest.mark.timeout(600)

SBOM = f"souverix-{PROJECT['version']}.cdx.json"

PRINT_VERSIONS = """
import json, platform, sqlite3, ssl, cryptography, grpc

print(json.dumps({
    "python": platform.python_version(),
    "libsqlite": sqlite3.sqlite_version,
    "openssl": ssl.OPENSSL_VERSION.split()[1],
    "cryptography": cryptography.__version__,
    "grpcio": grpc.__version__,
}))
"""


@pytest.fixture(scope="module")
def release(tmp_path_factory: pytest.TempPathFactory) -> Path:
    built_packages()  # Skips the tests if there are none.
    directory = tmp_path_factory.mktemp("release")
    assemble_release(BUILT, directory)
    return directory


def read_versions(release: Path, pattern: str) -> dict[str, str]:
    """Returns the version of each component that the SBOM lists for the only file that matches `pattern`."""
    [file] = release.glob(pattern)
    [entry] = [entry for entry in json.loads((release / SBOM).read_text())["components"] if entry["name"] == file.name]
    return {component["name"]: component.get("version", "") for component in entry["components"]}


def test_checksums_cover_every_file(release: Path) -> None:
    output = subprocess.check_output(["sha256sum", "--check", "--strict", "SHA256SUMS"], cwd=release, text=True)
    verified = {line.partition(":")[0] for line in output.splitlines()}
    assert verified == {file.name for file in release.iterdir()} - {"SHA256SUMS"}
    assert verified > {package.name for package in built_packages()}


def test_controller_accepts_the_sbom(release: Path) -> None:
    assert read_sbom((release / SBOM).read_bytes()).components


def test_sbom_has_the_versions_that_the_agent_runs(release: Path, tmp_path: Path) -> None:
    [package] = BUILT.glob("souverix-node_*.deb")
    subprocess.run(["dpkg-deb", "--extract", package, tmp_path], check=True)
    output = subprocess.check_output([tmp_path / "opt/souverix/node/bin/python", "-I", "-c", PRINT_VERSIONS])
    assert json.loads(output).items() <= read_versions(release, package.name).items()


@pytest.mark.parametrize(("deb", "rpm"), [("amd64", "x86_64"), ("arm64", "aarch64")])
def test_agent_has_the_same_components_in_both_formats(release: Path, deb: str, rpm: str) -> None:
    assert read_versions(release, f"*.{rpm}.rpm") == read_versions(release, f"souverix-node_*_{deb}.deb")


def test_sbom_lists_a_component_only_for_the_files_that_contain_it(release: Path) -> None:
    exporter = read_versions(release, "souverix-export_*.deb")
    assert "confluent-kafka" in exporter
    assert any("librdkafka" in name for name in exporter)
    assert "confluent-kafka" not in read_versions(release, "souverixctl_*.deb")
    assert "htmx.org" in read_versions(release, "souverix_control_plane-*.whl")
    assert read_versions(release, "souverix_client-*.whl") == {"souverix-client": PROJECT["version"]}
