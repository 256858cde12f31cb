"""Assembles the files of a release: wheels, packages, an SBOM and checksums."""

import hashlib
import json
import shutil
import subprocess
import sys
from pathlib import Path

from tools.packages.environments import PROJECT, ROOT
from tools.packages.sbom import build_sbom


def build_wheel(project: Path, out: Path) -> Path:
    """Builds a project's wheel into `out`, which must not contain another wheel."""
    hatchling = [sys.executable, "-P", "-m", "hatchling"]
    subprocess.run([*hatchling, "build", "--target=wheel", f"--directory={out}"], cwd=project, check=True)
    (wheel,) = out.glob("*.whl")
    return wheel


def assemble_release(packages: Path, out: Path) -> None:
    """Replaces `out` with a release. `packages` is the output of `make packages`."""
    shutil.rmtree(out, ignore_errors=True)
    out.mkdir(parents=True)
    build_wheel(ROOT / "client", out)
    for pattern in ("*.whl", "*.deb", "*/*.deb", "rpm/*.rpm"):
        for file in packages.glob(pattern):
            shutil.copy(file, out)
    digests = {file: _hash_file(file) for file in sorted(out.iterdir())}
    commit = subprocess.check_output(["git", "rev-parse", "HEAD"], cwd=ROOT, text=True).strip()
    sbom = out / f"souverix-{PROJECT['version']}.cdx.json"
    sbom.write_text(json.dumps(build_sbom(digests, PROJECT["version"], commit), indent=2) + "\n")
    digests[sbom] = _hash_file(sbom)
    out.joinpath("SHA256SUMS").write_text("".join(f"{digest}  {file.name}\n" for file, digest in digests.items()))


def _hash_file(file: Path) -> str:
    with file.open("rb") as content:
        return hashlib.file_digest(content, "sha256").hexdigest()
