"""The agent's RPM. It has the files of the Debian package, in the places of Red Hat's systems."""

import shutil
import subprocess
import tempfile
from pathlib import Path, PurePosixPath

from tools.packages.environments import ROOT, Environment
from tools.packages.interpreter import HOST_CA, Architecture

SPEC = ROOT / "deploy" / "rpm" / "souverix-node.spec"

#: On systems made by ostree, such as RHCOS, packages belong in /usr: /opt is a link into /var.
PREFIX = PurePosixPath("/usr/lib/souverix")

CA_BUNDLE = "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem"


def build_rpm(debian_files: Path, agent: Environment, architecture: Architecture, version: str, out: Path) -> None:
    """Builds the RPM into `out`, from the directory in which debhelper has assembled the Debian package."""
    with tempfile.TemporaryDirectory() as scratch:
        root = Path(scratch, "root")
        for directory in ("etc", "usr"):
            shutil.copytree(debian_files / directory, root / directory, symlinks=True)
        shutil.rmtree(root / "usr" / "share" / "lintian")
        units = shutil.copytree(debian_files / "lib" / "systemd", root / "usr" / "lib" / "systemd")
        tree = root / PREFIX.relative_to("/")
        shutil.copytree(agent.below(debian_files), tree, symlinks=True)
        for file in (*tree.rglob("*"), *units.rglob("*")):
            _relocate(file, agent.prefix)
        _link(tree / HOST_CA, CA_BUNDLE)
        for program in agent.programs:
            _link(root / "usr" / "bin" / program, str(PREFIX / "bin" / program))

        macros = {"_topdir": scratch, "_rpmdir": out, "contents": root, "version": version}
        subprocess.run(
            [
                *("rpmbuild", "-bb", "--quiet", f"--target={architecture.machine}-linux"),
                *(f"--define={name} {value}" for name, value in macros.items()),
                SPEC,
            ],
            check=True,
        )


def _relocate(file: Path, earlier: PurePosixPath) -> None:
    """Replaces the directory of the environment in a file. In a binary one, slashes keep the length of the text."""
    if file.is_symlink() or not file.is_file():
        return
    content, old, new = file.read_bytes(), bytes(earlier), bytes(PREFIX)
    assert len(new) <= len(old)
    if old in content:
        file.write_bytes(content.replace(old, new.ljust(len(old), b"/") if 0 in content else new))


def _link(link: Path, target: str) -> None:
    link.unlink()
    link.symlink_to(target)
