"""Installs external programs into `.tools/bin`, and the controller's memory allocator into `.tools/lib`.

    python3 tools/install.py etcd grpcurl

`etcd` is any supported version, and is never compiled. A name such as `etcd-3.7` installs that release series, with its
snapshot restore tool, into the directory `.tools/etcd-3.7`. `kafka` needs JDK 25 and Maven 3.10, and installs Apache
Kafka's jars into `.tools/kafka`. `kubernetes` and `salt` are environments in `.tools/kubernetes` and `.tools/salt`.
Salt runs on the Python that runs this script.

Each program has several sources, which are tried in order. Programs that are already there are not replaced. Nothing
is installed outside `.tools/`, and only standard Python is needed.

A program that cannot be installed causes a warning, and the tests that need it are skipped.
"""

import argparse
import os
import platform
import re
import shutil
import string
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).resolve().parent.parent
TOOLS = ROOT / ".tools"
BIN = TOOLS / "bin"
LIB = TOOLS / "lib"

BUF_VERSION = "1.76.0"
GRPCURL_VERSION = "v1.9.4"
KAFKA_VERSION = "4.4.0"
SALT_VERSION = "3008.4"

#: The etcd versions that are built from source.
ETCD_GO_VERSIONS = {"etcd-3.5": "v3.5.37", "etcd-3.7": "v3.7.5"}

#: Programs from conda-forge: the name in `.tools/bin`, which is the program's with perhaps a number, and the package.
CONDA_PACKAGES = {
    "cosign2": "cosign=2.6",
    "cosign3": "cosign=3.0",
    "osv-scanner": "osv-scanner=2.2",
    "redis-cli": "redis-server=8.8",
    "redis-server": "redis-server=8.8",
    "syft": "syft=1.44",
}

KUBERNETES_PACKAGES = ("docker-compose", "kubernetes-client", "kubernetes-helm=4", "kubernetes-server")

#: Environments, which have their own directory in `.tools`, and the program that shows that one is installed.
ENVIRONMENTS = {"kubernetes": "bin/kube-apiserver", "salt": "bin/salt-master"}

#: etcd's programs, and the Debian packages that contain them.
ETCD_PACKAGES = {"etcd": "etcd-server", "etcdctl": "etcd-client"}

ALLOCATOR = "libjemalloc.so.2"
ALLOCATOR_PACKAGE = "libjemalloc2"

COMMAND_LIMIT_S = 900.0
"""Maximum time for one download or build. They normally take less than a minute or two."""

# etcd's own go.mod files have replace directives, which `go install` rejects.
ETCD_GO_MODULE = """\
module souverix.tools/etcd

go 1.27.0

require go.etcd.io/etcd/server/v3 {version}
require go.etcd.io/etcd/etcdutl/v3 {version}
"""
ETCD_GO_PACKAGES = {"etcdutl": "go.etcd.io/etcd/etcdutl/v3", "etcd": "go.etcd.io/etcd/server/v3"}

# The broker has no logging backend of its own.
KAFKA_POM = f"""\
<project>
  <modelVersion>4.0.0</modelVersion>
  <groupId>souverix.tools</groupId><artifactId>kafka</artifactId><version>0</version>
  <dependencies>
    <dependency>
      <groupId>org.apache.kafka</groupId><artifactId>kafka_2.13</artifactId><version>{KAFKA_VERSION}</version>
    </dependency>
    <dependency>
      <groupId>org.slf4j</groupId><artifactId>slf4j-simple</artifactId><version>1.7.36</version>
    </dependency>
  </dependencies>
</project>
"""
MAVEN_COPY_GOAL = "org.apache.maven.plugins:maven-dependency-plugin:3.11.0:copy-dependencies"

GO_LINK_FLAGS = "-ldflags=-s -w"
#: All Go builds use the same compiler flags, so that they share the compiled standard library.
GO_FLAGS = ("-trimpath", GO_LINK_FLAGS)


class SourceUnavailable(Exception):
    """A source does not have the program. The message says why."""


def run(*command: str, cwd: Path | None = None, env: dict[str, str] | None = None) -> str:
    """Runs a command and returns its standard output. Raises `SourceUnavailable`."""
    if shutil.which(command[0]) is None:
        raise SourceUnavailable(f"{command[0]} is not installed here")
    try:
        done = subprocess.run(
            command,
            cwd=cwd,
            env={**os.environ, **(env or {})},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=COMMAND_LIMIT_S,
            check=False,
        )
    except subprocess.TimeoutExpired as error:
        raise SourceUnavailable(f"{command[0]} did not end in {COMMAND_LIMIT_S:.0f} s") from error
    if done.returncode != 0:
        lines = (done.stderr or done.stdout).strip().splitlines()
        raise SourceUnavailable(f"{' '.join(command[:3])}: {lines[-1] if lines else 'failed'}")
    return done.stdout


def version_of(program: Path) -> str:
    """Returns the line in which the program prints its version."""
    option = "version" if program.name in ("etcdctl", "cosign2", "cosign3") else "--version"
    done = subprocess.run(
        [program, option],
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=60,
        env={**os.environ, "ETCDCTL_API": "3"},
        check=False,
    )
    lines = (done.stdout or done.stderr).strip().splitlines()
    return next((line for line in lines if re.search(r"\d\.\d", line)), "unknown version")


def place(source: Path, name: str, directory: Path = BIN, *, link: bool = False) -> None:
    """Moves a file atomically into `.tools/bin` or another directory."""
    unfinished = directory / f".{name}.partial"
    unfinished.unlink(missing_ok=True)
    if link:
        unfinished.symlink_to(source)
    else:
        shutil.copyfile(source, unfinished)
        unfinished.chmod(0o755)
    unfinished.replace(directory / name)


def find_on_path(name: str) -> Path | None:
    """Returns a program on PATH, outside `.tools/bin`."""
    elsewhere = [entry for entry in os.get_exec_path() if Path(entry).resolve() != BIN.resolve()]
    path = shutil.which(name, path=os.pathsep.join(elsewhere))
    return Path(path).resolve() if path else None


def require_supported_etcd(program: Path) -> None:
    """Raises `SourceUnavailable` for etcd before 3.4, and for 3.5.0 to 3.5.2, which can lose acknowledged writes."""
    line = version_of(program)
    version = tuple(map(int, re.findall(r"\d+", line)[:3]))
    if version < (3, 4) or (3, 5, 0) <= version <= (3, 5, 2):
        raise SourceUnavailable(f"{line} is not supported; use 3.4.x, or 3.5.3 or later")


def etcd_from_path(name: str) -> None:
    """Links the etcd or etcdctl that is installed on the machine."""
    program = find_on_path(name)
    if program is None:
        raise SourceUnavailable(f"{name} is not on PATH")
    require_supported_etcd(program)
    place(program, name, link=True)


def etcd_from_debian(name: str) -> None:
    """Extracts etcd or etcdctl from its Debian package."""
    with debian_packages(ETCD_PACKAGES[name]) as unpacked:
        program = unpacked / "usr" / "bin" / name
        require_supported_etcd(program)
        place(program, name)


@contextmanager
def debian_packages(*packages: str) -> Iterator[Path]:
    """Downloads Debian's packages and extracts them into a temporary directory, without installing them."""
    with tempfile.TemporaryDirectory(dir=TOOLS) as scratch:
        directory = Path(scratch)
        try:
            run("apt-get", "download", *packages, cwd=directory)
        except SourceUnavailable:
            download_with_own_lists(directory, packages)
        unpacked = directory / "unpacked"
        for package in directory.glob("*.deb"):
            run("dpkg-deb", "-x", str(package), str(unpacked))
        yield unpacked


def download_with_own_lists(directory: Path, packages: tuple[str, ...]) -> None:
    """Downloads packages if the machine's package lists are missing or out of date.

    The lists are downloaded into `directory`. This needs no root permissions, and does not change the machine's
    lists.
    """
    lists, cache = directory / "lists", directory / "cache"
    lists.joinpath("partial").mkdir(parents=True)
    cache.mkdir()
    own = ("-o", f"Dir::State::Lists={lists}", "-o", f"Dir::Cache={cache}", "-qq")
    run("apt-get", *own, "-o", "APT::Sandbox::User=", "update")
    run("apt-get", *own, "download", *packages, cwd=directory)


def etcd_3_4_from_debian() -> None:
    """Extracts etcd 3.4 from Debian 12's packages. In this series, etcdctl restores snapshots."""
    with debian_packages(*ETCD_PACKAGES.values()) as unpacked:
        programs = unpacked / "usr" / "bin"
        if " 3.4." not in (line := version_of(programs / "etcd")):
            raise SourceUnavailable(f"this distribution has {line}")
        programs.replace(TOOLS / "etcd-3.4")


def etcd_series_from_go(name: str) -> None:
    """Builds etcd and etcdutl of one of `ETCD_GO_VERSIONS`."""
    with tempfile.TemporaryDirectory(dir=TOOLS) as scratch:
        module = Path(scratch)
        (module / "go.mod").write_text(ETCD_GO_MODULE.format(version=ETCD_GO_VERSIONS[name]))
        for program, package in ETCD_GO_PACKAGES.items():
            run("go", "build", "-mod=mod", *GO_FLAGS, "-o", f"bin/{program}", package, cwd=module)
        (module / "bin").replace(TOOLS / name)


def buf_from_npm() -> None:
    """Extracts buf from its npm package for this system."""
    with tempfile.TemporaryDirectory(dir=TOOLS) as scratch:
        npm = ("npm", "install", "--no-audit", "--no-fund", "--no-save", "--prefix", scratch)
        run(*npm, f"@bufbuild/buf@{BUF_VERSION}")
        system = f"buf-{platform.system().lower()}-*"
        programs = list(Path(scratch).glob(f"node_modules/@bufbuild/{system}/bin/buf"))
        if not programs:
            raise SourceUnavailable(f"the npm package has no program for {platform.platform()}")
        place(programs[0], "buf")


def grpcurl_from_go() -> None:
    """Builds grpcurl from its pinned Go module."""
    with tempfile.TemporaryDirectory(dir=TOOLS) as scratch:
        module = f"github.com/fullstorydev/grpcurl/cmd/grpcurl@{GRPCURL_VERSION}"
        # Without this linker variable, grpcurl calls itself a development build.
        link_flags = f"{GO_LINK_FLAGS} -X main.version={GRPCURL_VERSION}"
        run("go", "install", "-trimpath", link_flags, module, env={"GOBIN": scratch})
        place(Path(scratch) / "grpcurl", "grpcurl")


def prometheus_from_debian(name: str) -> None:
    """Extracts prometheus or promtool from Debian's package."""
    with debian_packages("prometheus") as unpacked:
        place(unpacked / "usr" / "bin" / name, name)


def otelcol_from_go() -> None:
    """Builds a minimal OpenTelemetry Collector, because neither Debian nor conda-forge packages one."""
    with tempfile.TemporaryDirectory(dir=TOOLS) as scratch:
        module = shutil.copytree(ROOT / "tools" / "otelcol", Path(scratch) / "module")
        run("go", "build", "-mod=mod", *GO_FLAGS, "-o", "otelcol", ".", cwd=module)
        place(module / "otelcol", "otelcol")


def registry_from_debian() -> None:
    """Extracts a registry of container images from Debian's package."""
    with debian_packages("docker-registry") as unpacked:
        place(unpacked / "usr" / "bin" / "docker-registry", "docker-registry")


def from_conda_forge(name: str) -> None:
    """Extracts one of `CONDA_PACKAGES`."""
    package = CONDA_PACKAGES[name]
    with tempfile.TemporaryDirectory(dir=TOOLS) as scratch:
        prefix = Path(scratch) / "environment"
        run("micromamba", "create", "--yes", f"--prefix={prefix}", "--channel=conda-forge", package)
        place(prefix / "bin" / name.rstrip(string.digits), name)


def kubernetes_from_conda_forge() -> None:
    """Creates an environment with `KUBERNETES_PACKAGES`."""
    prefix = TOOLS.resolve() / "kubernetes"
    options = ("--yes", "--always-copy", f"--prefix={prefix}", "--channel=conda-forge")
    run("micromamba", "create", *options, *KUBERNETES_PACKAGES)


def salt_from_pypi() -> None:
    """Creates a virtual environment with Salt, whose dependencies must not change the project's."""
    environment = TOOLS.resolve() / "salt"
    run(sys.executable, "-m", "venv", "--clear", str(environment))
    run(str(environment / "bin" / "pip"), "install", f"salt=={SALT_VERSION}")


class Source(NamedTuple):
    """One way to install a program."""

    description: str
    install: Callable[[], None]


SOURCES: dict[str, list[Source]] = {
    **{
        name: [
            Source("PATH", partial(etcd_from_path, name)),
            Source("Debian's package", partial(etcd_from_debian, name)),
        ]
        for name in ETCD_PACKAGES
    },
    "buf": [Source(f"the npm package {BUF_VERSION}", buf_from_npm)],
    "grpcurl": [Source(f"the Go module {GRPCURL_VERSION}", grpcurl_from_go)],
    "promtool": [Source("Debian's package", partial(prometheus_from_debian, "promtool"))],
    "prometheus": [Source("Debian's package", partial(prometheus_from_debian, "prometheus"))],
    "otelcol": [Source("tools/otelcol", otelcol_from_go)],
    "etcd-3.4": [Source("Debian's package", etcd_3_4_from_debian)],
    **{
        name: [Source(f"the Go module {version}", partial(etcd_series_from_go, name))]
        for name, version in ETCD_GO_VERSIONS.items()
    },
    "docker-registry": [Source("Debian's package", registry_from_debian)],
    **{name: [Source("conda-forge", partial(from_conda_forge, name))] for name in CONDA_PACKAGES},
    "kubernetes": [Source("conda-forge", kubernetes_from_conda_forge)],
    "salt": [Source("PyPI", salt_from_pypi)],
}


def program_path(name: str) -> Path:
    """Returns where one of `SOURCES` has its main program once it is installed."""
    if name in ENVIRONMENTS:
        return TOOLS / name / ENVIRONMENTS[name]
    return TOOLS / name / "etcd" if name.startswith("etcd-") else BIN / name


def obtain(name: str) -> list[str]:
    """Installs a program from the first source that has it. Returns lines to print."""
    program = program_path(name)
    if os.access(program, os.X_OK):
        return []
    print(f"Installing {name} into .tools ...", flush=True)
    reasons = []
    for source in SOURCES[name]:
        try:
            source.install()
        except (SourceUnavailable, OSError) as error:
            reasons.append(f"  {source.description}: {error}")
        else:
            return [f"{name}: {version_of(program)} (from {source.description})"]
    return [f"warning: could not install {name}; continuing without:", *reasons]


def obtain_allocator() -> list[str]:
    """Installs the allocator. Returns lines to print."""
    if (LIB / ALLOCATOR).exists():
        return []
    try:
        with debian_packages(ALLOCATOR_PACKAGE) as unpacked:
            library = next(unpacked.glob(f"usr/lib/**/{ALLOCATOR}"), None)
            if library is None:
                raise SourceUnavailable(f"{ALLOCATOR_PACKAGE} holds no {ALLOCATOR}")
            place(library, ALLOCATOR, LIB)
    except (SourceUnavailable, OSError) as error:
        return [f"warning: could not install {ALLOCATOR}; continuing without:", f"  {error}"]
    return [f"{ALLOCATOR}: from Debian's packages"]


def obtain_kafka() -> list[str]:
    """Installs the Kafka broker and its dependencies. Returns lines to print."""
    if (TOOLS / "kafka").exists():
        return []
    print("Installing kafka into .tools ...", flush=True)
    try:
        with tempfile.TemporaryDirectory(dir=TOOLS) as scratch:
            project = Path(scratch)
            (project / "pom.xml").write_text(KAFKA_POM)
            options = ("--batch-mode", "--strict-checksums", f"-Dmaven.repo.local={project}/cache")
            run("mvn", *options, MAVEN_COPY_GOAL, cwd=project)
            (project / "target" / "dependency").replace(TOOLS / "kafka")
    except (SourceUnavailable, OSError) as error:
        return ["warning: could not install kafka; continuing without:", f"  {error}"]
    return [f"kafka: {KAFKA_VERSION} (from Maven)"]


def main() -> None:
    """Installs the programs that the command line names, and prints the results."""
    parser = argparse.ArgumentParser(description="Install external programs into .tools.")
    libraries = {"jemalloc": obtain_allocator, "kafka": obtain_kafka}
    parser.add_argument("programs", nargs="+", choices=[*libraries, *SOURCES])
    options = parser.parse_args()
    BIN.mkdir(parents=True, exist_ok=True)
    LIB.mkdir(exist_ok=True)
    for program in options.programs:
        lines = libraries[program]() if program in libraries else obtain(program)
        for line in lines:
            print(line, flush=True)


if __name__ == "__main__":
    main()
