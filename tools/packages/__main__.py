"""Builds the packages into build/packages.

The Debian packages for this machine's architecture are directly in it. For other architectures, only the agent is
built, into a directory such as `arm64`. The agent's RPMs are in `rpm`.
"""

import argparse
import os
import platform
import shutil
import subprocess
import sys
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from email.utils import format_datetime
from pathlib import Path, PurePosixPath

from tools import browser_files
from tools.docs.pages import write_pages
from tools.packages.environments import PROJECT, ROOT, Environment, environments
from tools.packages.interpreter import Architecture, architectures, install_interpreter
from tools.packages.release import assemble_release, build_wheel
from tools.packages.rpm import build_rpm

OUT = ROOT / "build" / "packages"

#: What debhelper builds from, for this machine's architecture.
SOURCE = OUT / "source"

CHANGELOG = """\
souverix ({version}) unstable; urgency=medium

  * Built from this version of the project.

 -- Souverix maintainers <maintainers@souverix.org>  {date}
"""


def main() -> None:
    """Builds the packages."""
    parser = argparse.ArgumentParser(prog="python -m tools.packages", description=__doc__)
    scope = parser.add_mutually_exclusive_group()
    scope.add_argument("--release", action="store_true", help="also assemble a release in build/release")
    scope.add_argument("--native", action="store_true", help="only this machine's Debian packages")
    scope.add_argument("--agent", action="store_true", help="like --native, but only the agent")
    options = parser.parse_args()
    if options.release and subprocess.check_output(["git", "status", "--porcelain"], cwd=ROOT):
        sys.exit("packages: a release is built from a commit, but `git status` shows changes")
    is_all = not (options.native or options.agent)
    (native,) = [architecture for architecture in architectures() if architecture.machine == platform.machine()]
    foreign = [architecture for architecture in architectures() if is_all and architecture != native]
    _check_tools(foreign)
    # Optional in a clone, but no package may be built without them.
    browser_files.fetch(browser_files.FILES, browser_files.VENDOR)
    shutil.rmtree(OUT, ignore_errors=True)
    SOURCE.mkdir(parents=True)
    built_s = subprocess.check_output(["git", "log", "-1", "--format=%ct"], cwd=ROOT, text=True)
    os.environ["SOURCE_DATE_EPOCH"] = built_s.strip()
    built = datetime.fromtimestamp(int(built_s), UTC)
    # Packages of a later commit are newer, also between two releases.
    version = f"{PROJECT['version']}+git{built:%Y%m%d%H%M%S}"

    _add_packaging(CHANGELOG.format(version=version, date=format_datetime(built)))
    sources = {
        architecture.name: shutil.copytree(SOURCE, OUT / architecture.name / "source") for architecture in foreign
    }
    sources[native.name] = SOURCE
    agent = environments()["node"]
    native_environments = [agent] if options.agent else list(environments().values())
    wanted = [(environment, native, SOURCE) for environment in native_environments]
    _build_environments(
        native, [*wanted, *((agent, architecture, sources[architecture.name]) for architecture in foreign)]
    )

    _build_debs(SOURCE, *(["--build-profiles=pkg.souverix.agent"] if options.agent else []))

    def finish(architecture: Architecture) -> None:
        source = sources[architecture.name]
        if architecture != native:
            # Only programs that run on this machine can make their manual pages.
            shutil.copy(SOURCE / "debian" / "souverix-node.1", source / "debian")
            _build_debs(source, f"--host-arch={architecture.name}", "--build-profiles=cross")
        build_rpm(source / "debian" / "souverix-node", agent, architecture, version, OUT / "rpm")

    if is_all:
        OUT.joinpath("rpm").mkdir()
        with ThreadPoolExecutor() as threads:
            list(threads.map(finish, (native, *foreign)))
    if options.release:
        assemble_release(OUT, ROOT / "build" / "release")


def _check_tools(foreign: Iterable[Architecture]) -> None:
    """Exits with advice if a program is missing."""
    tools = {"dpkg-buildpackage": "dpkg-dev", "dh": "debhelper", "help2man": "help2man", "npm": "npm"}
    for architecture in foreign:
        system = f"{architecture.machine}-linux-gnu"
        tools |= {"rpmbuild": "rpm", f"{system}-strip": f"binutils-{system.replace('_', '-')}"}
    if missing := [package for tool, package in tools.items() if not shutil.which(tool)]:
        sys.exit(f"packages: run apt-get install --no-install-recommends {' '.join(missing)}")
    if not shutil.which("micromamba"):
        sys.exit("packages: install micromamba, which downloads the interpreter")


def _build_environments(native: Architecture, wanted: Iterable[tuple[Environment, Architecture, Path]]) -> None:
    """Builds each environment for its architecture, below its directory."""
    wheel = build_wheel(ROOT, OUT)
    # This interpreter compiles the bytecode for all architectures.
    builder = OUT / "python"
    install_interpreter(native, builder, PurePosixPath(builder))
    python = builder / "bin" / "python"
    with ThreadPoolExecutor(os.cpu_count()) as threads:
        jobs = []
        for environment, architecture, root in wanted:
            print(f"packages: {environment.name} for {architecture.name}", flush=True)
            install_interpreter(architecture, environment.below(root), environment.prefix)
            jobs.append(threads.submit(environment.install, root, architecture, wheel, python))
        for job in jobs:
            job.result()


def _add_packaging(changelog: str) -> None:
    """Adds debian/, and what debian/*.install and debian/*.docs take besides the environments."""
    shutil.copytree(ROOT / "deploy" / "debian", SOURCE / "debian", symlinks=True)
    SOURCE.joinpath("debian", "changelog").write_text(changelog)
    shutil.copytree(ROOT / "deploy", SOURCE / "deploy", ignore=shutil.ignore_patterns("__pycache__"))
    write_pages(SOURCE / "docs")


def _build_debs(source: Path, *options: str) -> None:
    """Builds the Debian packages into the directory above `source`."""
    # Cleaning would delete the bytecode. Nothing is compiled, so a cross build needs no libraries.
    always = ("--build=binary", "--no-sign", "--no-pre-clean", "--no-check-builddeps")
    subprocess.run(["dpkg-buildpackage", *always, *options], cwd=source, check=True)


if __name__ == "__main__":
    main()
