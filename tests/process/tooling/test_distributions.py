"""The contents and dependencies of the Python distributions."""

import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path
from zipfile import ZipFile

ROOT = Path(__file__).resolve().parents[3]


def test_client_needs_only_its_declared_dependencies(tmp_path: Path) -> None:
    build = "from hatchling.build import build_wheel; import sys; build_wheel(sys.argv[1])"
    subprocess.run([sys.executable, "-c", build, tmp_path], cwd=ROOT / "client", check=True)
    (wheel,) = tmp_path.glob("souverix_client-*.whl")
    for module in ("_cffi_backend", "cryptography", "grpc", "google", "typing_extensions"):
        found = find_spec(module)
        assert found is not None
        place = Path(next(iter(found.submodule_search_locations or ()), found.origin or ""))
        tmp_path.joinpath(place.name).symlink_to(place)
    use = "import sys; sys.path += sys.argv[1:]; import souverix.client, souverix.v1.node_pb2"
    use += ", souverix.trust.renewal, souverix.trust.root_ca_rotation"  # Renewal imports these lazily.
    subprocess.run([sys.executable, "-I", "-S", "-c", use, tmp_path, wheel], check=True)


def test_updaters_are_shipped_as_executables(tmp_path: Path) -> None:
    build = "from hatchling.build import build_wheel; import sys; build_wheel(sys.argv[1])"
    subprocess.run([sys.executable, "-c", build, tmp_path], cwd=ROOT, check=True)
    (wheel,) = tmp_path.glob("*.whl")
    shipped = {
        Path(file.filename).name: file.external_attr >> 16 & 0o111
        for file in ZipFile(wheel).infolist()
        if file.filename.startswith("souverix/node/updaters/")
    }
    assert shipped["files"] == 0o111
    assert shipped == {path.name: path.stat().st_mode & 0o111 for path in ROOT.glob("souverix/node/updaters/*")}
