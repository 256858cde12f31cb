"""Builds the Debian packages into build/packages: `make packages`.

Each program gets a Python environment in /opt/souverix, as `deploy/debian/environments.toml` declares it. The packages
fit the Python of the Debian that builds them. pip runs here, with the configuration of whoever builds, and not in
debian/rules: debhelper hides the home directory.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tomllib
from collections.abc import Mapping
from datetime import UTC, datetime
from email.utils import format_datetime
from pathlib import Path, PurePosixPath
from zipfile import ZipFile

from tools.docs.pages import write_pages

ROOT = Path(__file__).resolve().parents[1]
PACKAGING = ROOT / "deploy"
OUT = ROOT / "build" / "packages"
SOURCE = OUT / "source"

#: The interpreter of the installed programs.
INTERPRETER = Path("/usr/bin/python3")

TOOLS = {"dpkg-buildpackage": "dpkg-dev", "dh": "debhelper", "help2man": "help2man"}

LAUNCHER = """\
#!/opt/souverix/{environment}/bin/python
from {module} import {function}

{function}()
"""

CHANGELOG = """\
souverix ({version}) unstable; urgency=medium

  * Built from this version of the project.

 -- Souverix maintainers <maintainers@souverix.org>  {date}
"""


def main() -> None:
    """Builds all packages."""
    if missing := [package for tool, package in TOOLS.items() if not shutil.which(tool)]:
        sys.exit(f"packages: run apt-get install --no-install-recommends {' '.join(missing)}")
    shutil.rmtree(OUT, ignore_errors=True)
    SOURCE.mkdir(parents=True)
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    built_s = _output("git", "log", "-1", "--format=%ct").strip()
    built = datetime.fromtimestamp(int(built_s), UTC)
    # Packages of a later commit are newer, also between two releases.
    version = f"{project['version']}+git{built:%Y%m%d%H%M%S}"
    python = _output(
        INTERPRETER, "-P", "-c", "import sys; print(sys.version_info.major, sys.version_info.minor)"
    )
    major, minor = map(int, python.split())

    wheels = [_wheel(directory) for directory in (ROOT / "client", ROOT)]
    environments = tomllib.loads((PACKAGING / "debian" / "environments.toml").read_text())
    for name, environment in environments.items():
        print(f"packages: {name}")
        tree = SOURCE / "opt" / "souverix" / name
        libraries = tree / "lib" / f"python{major}.{minor}" / "site-packages"
        _install_libraries(environment["libraries"], libraries)
        for wheel in wheels:
            _unpack(wheel, environment["packages"], libraries)
        _make_programs(name, {each: project["scripts"][each] for each in environment["programs"]})

    shutil.copytree(PACKAGING / "debian", SOURCE / "debian", symlinks=True)
    # What debian/*.install and debian/*.docs take besides the environments.
    shutil.copytree(
        ROOT / "deploy", SOURCE / "deploy", ignore=shutil.ignore_patterns("__pycache__")
    )
    write_pages(SOURCE / "docs")
    debian = SOURCE / "debian"
    debian.joinpath("changelog").write_text(
        CHANGELOG.format(version=version, date=format_datetime(built))
    )
    needed = f"python3 (>= {major}.{minor}~), python3 (<< {major}.{minor + 1})"
    subprocess.run(
        ["dpkg-buildpackage", "--build=binary", "--no-sign"],
        cwd=SOURCE,
        env={**os.environ, "PYTHON_DEPENDS": needed, "SOURCE_DATE_EPOCH": built_s},
        check=True,
    )


def _output(*command: str | Path) -> str:
    return subprocess.run(command, cwd=ROOT, check=True, capture_output=True, text=True).stdout


def _wheel(directory: Path) -> Path:
    """Builds the distribution in a directory."""
    before = set(OUT.glob("*.whl"))
    hatchling = [sys.executable, "-P", "-m", "hatchling"]
    subprocess.run(
        [*hatchling, "build", "--target=wheel", f"--directory={OUT}"], cwd=directory, check=True
    )
    (wheel,) = set(OUT.glob("*.whl")) - before
    return wheel


def _install_libraries(libraries: list[str], directory: Path) -> None:
    """Installs libraries and what they depend on, for INTERPRETER."""
    pip = [sys.executable, "-P", "-m", "pip", f"--python={INTERPRETER}", "install", "--quiet"]
    options = ["--disable-pip-version-check", "--no-compile", "--root-user-action=ignore"]
    places = [f"--constraint={ROOT / 'constraints.txt'}", f"--target={directory}"]
    subprocess.run([*pip, *options, *places, *libraries], check=True)
    shutil.rmtree(directory / "bin", ignore_errors=True)  # programs of libraries
    for file in directory.rglob("*"):
        if file.is_file():
            file.chmod(0o644)  # some wheels have executable texts


def _unpack(wheel: Path, packages: list[str], directory: Path) -> None:
    """Unpacks some packages of a wheel, and what tells its version."""
    with ZipFile(wheel) as archive:
        for member in archive.infolist():
            path = PurePosixPath(member.filename)
            if path.name == "METADATA" or _belongs(path, packages):
                file = Path(archive.extract(member, directory))
                file.chmod(member.external_attr >> 16)  # updaters are executable


def _belongs(file: PurePosixPath, packages: list[str]) -> bool:
    """Whether a file is within one of the packages, or directly in a package around one."""
    folders = [PurePosixPath(*package.split(".")) for package in packages]
    return any(file.is_relative_to(each) or file.parent == each.parent for each in folders)


def _make_programs(environment: str, programs: Mapping[str, str]) -> None:
    """Makes a virtual environment around the libraries, with its programs."""
    tree = SOURCE / "opt" / "souverix" / environment
    tree.joinpath("pyvenv.cfg").write_text(
        f"home = {INTERPRETER.parent}\ninclude-system-site-packages = false\n"
    )
    tree.joinpath("bin").mkdir()
    tree.joinpath("bin", "python").symlink_to(INTERPRETER)
    for program, entry in programs.items():
        module, _, function = entry.partition(":")
        file = tree / "bin" / program
        file.write_text(LAUNCHER.format(environment=environment, module=module, function=function))
        file.chmod(0o755)


if __name__ == "__main__":
    main()
