"""Fixtures for all tests: external programs, and processes that end with their test."""

import asyncio
import gc
import logging
import os
import random
import re
import shutil
import signal
import sqlite3
import subprocess
import tempfile
from collections.abc import AsyncIterator, Callable, Generator, Iterator
from contextlib import ExitStack
from functools import lru_cache, partial
from pathlib import Path

import hypothesis
import pytest

from souverix.trust.keys import Ed25519Verifier
from tests.support.builders.certificates import CertificateTree
from tests.support.clock import Clock, virtual_clock
from tests.support.confinement import confined
from tests.support.leftovers import OwnedConnection, delete_large_files
from tests.support.processes.registry import Cosign, Registry, SignedImage, sign_images
from tests.support.processes.softhsm import SoftHsm, create_softhsm
from tests.support.processes.starter import ProcessStarter
from tools.lab import processes, swtpm

IN_CI = os.environ.get("CI") == "true"
TESTS = Path(__file__).parent
TOOLS_BIN = TESTS.parent / ".tools" / "bin"

#: Only tests in these folders may open sockets and start processes.
UNCONFINED_FOLDERS = frozenset(TESTS / name for name in ("journey", "process", "release"))

#: All tests in these folders have the `federation` marker.
FEDERATION_FOLDERS = frozenset(TESTS / name for name in ("fleet", "simulation"))

# etcd 3.5.0 to 3.5.2 can lose acknowledged data when killed under load. Test results with these versions mean
# nothing.
ETCD_THAT_LOSES_DATA = re.compile(r"\b3\.5\.[0-2]\b")

# By default every run tries the same few examples, and no check depends on the machine's speed.
# `--hypothesis-profile=thorough` searches for new failures.
hypothesis.settings.register_profile(
    "deterministic",
    max_examples=20,
    derandomize=True,
    database=None,
    deadline=None,
    suppress_health_check=[hypothesis.HealthCheck.too_slow],
)
hypothesis.settings.load_profile("deterministic")
hypothesis.settings.register_profile(
    "thorough", hypothesis.settings(), max_examples=300, derandomize=False, print_blob=True
)


# A shell that runs tests in the background may make them ignore SIGINT, and child processes inherit that.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)


# Tests write many files, so these go to tmpfs if it has enough free space. Killing a process has the same effect there,
# and no test simulates a power failure.
MEMORY_FILES = Path("/dev/shm")  # noqa: S108 pytest makes directories of its own there
if MEMORY_FILES.is_dir() and shutil.disk_usage(MEMORY_FILES).free > 4 << 30:
    os.environ.setdefault("PYTEST_DEBUG_TEMPROOT", str(MEMORY_FILES))


def pytest_addoption(parser: pytest.Parser) -> None:
    """Adds the options of `tests/scenarios` and `tests/fleet/ground_truth`."""
    parser.addoption("--rewrite", action="store_true", help="write the scenarios' output anew")
    parser.addoption("--seeds", type=int, default=3, help="number of ground-truth histories")
    parser.addoption("--first-seed", type=int, default=0, help="seed of the first history")


def pytest_configure() -> None:
    """Disables garbage collection while tests are collected, which produces almost no garbage."""
    gc.disable()


def pytest_sessionstart(session: pytest.Session) -> None:
    """Stops Hypothesis from drawing constants from imported modules, which depend on the selection of tests.

    Hypothesis parses those modules during collection, so a fixture would come too late.
    """
    if hypothesis.settings().derandomize:
        patch = pytest.MonkeyPatch()
        patch.setattr("hypothesis.internal.conjecture.providers.is_local_module_file", lambda _: False)
        session.config.add_cleanup(patch.undo)


def pytest_itemcollected(item: pytest.Item) -> None:
    """Marks the federation tests that are identified by their folder."""
    if not FEDERATION_FOLDERS.isdisjoint(item.path.parents):
        item.add_marker(pytest.mark.federation)


def pytest_collection_finish() -> None:
    """Makes garbage collection rare, and limits it to the objects that tests create."""
    gc.freeze()
    gc.set_threshold(20_000)
    gc.enable()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """In CI, a skipped test fails, because everything must be installed there."""
    report = yield
    if IN_CI and report.skipped and not hasattr(report, "wasxfail"):
        report.outcome = "failed"
        report.longrepr = f"skipped, which is a failure in CI: {report.longrepr}"
    return report


@pytest.fixture(scope="session", autouse=True)
def _no_leftovers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sqlite3, "connect", partial(sqlite3.connect, factory=OwnedConnection))
        yield
    # After one failure, pytest keeps the directories of all fixtures that tests share: more than a gigabyte.
    if tmp_path_factory.getbasetemp().is_relative_to(MEMORY_FILES):
        delete_large_files(tmp_path_factory.getbasetemp())


@pytest.fixture(scope="session", autouse=True)
def _verify_signatures_once() -> Iterator[None]:
    """Caches signature checks, which would take a third of the time that tests spend replaying the same logs."""
    verify = lru_cache(maxsize=4096)(Ed25519Verifier().verify)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Ed25519Verifier, "verify", staticmethod(verify))
        yield


@pytest.fixture
def hsm(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[SoftHsm]:
    """An empty PKCS#11 token."""
    with create_softhsm(tmp_path, monkeypatch) as token:
        token.create()
        yield token


@pytest.fixture
def confinement() -> Iterator[None]:
    """Runs gRPC in memory, and fails the test if it opens a socket or starts a process."""
    with pytest.MonkeyPatch.context() as patch, confined(patch):
        yield


@pytest.fixture(autouse=True)
def _confine_by_folder(request: pytest.FixtureRequest) -> None:
    if UNCONFINED_FOLDERS.isdisjoint(request.path.parents):
        request.getfixturevalue("confinement")


@pytest.fixture(autouse=True)
def _seed_random(request: pytest.FixtureRequest) -> None:
    """Gives a test the same random data and retry jitter in every run."""
    random.seed(request.node.name)


@pytest.fixture
async def clock(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Clock]:
    """The test's clock: virtual in a confined test, and otherwise real time that the test can advance."""
    in_real_time = "confinement" not in request.fixturenames
    with virtual_clock(asyncio.get_running_loop(), runs_in_real_time=in_real_time) as clock:
        yield clock
        # If the test has patched `time` too, undoing that later would reinstall this clock.
        monkeypatch.undo()


def find_program(name: str) -> Path:
    """Returns a program from `.tools/bin` or PATH. Skips the test if there is none."""
    try:
        return Path(processes.find_program(name))
    except FileNotFoundError as error:
        pytest.skip(str(error))


@pytest.fixture(scope="session")
def etcd_binary() -> Path:
    """The etcd server."""
    program = find_program("etcd")
    version = subprocess.run([program, "--version"], capture_output=True, text=True, check=True)
    if ETCD_THAT_LOSES_DATA.search(version.stdout):
        pytest.skip(f"{program} is of the versions that lose data when killed")
    return program


@pytest.fixture(scope="session")
def etcdctl_binary() -> Path:
    """etcd's command line."""
    return find_program("etcdctl")


@pytest.fixture(scope="session")
def grpcurl_binary() -> Path:
    """The gRPC command line."""
    return find_program("grpcurl")


@pytest.fixture(scope="session")
def buf_binary() -> Path:
    """The protobuf linter. Its `buf curl` is also a gRPC command line."""
    return find_program("buf")


@pytest.fixture(scope="session")
def registry(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Registry]:
    """An image registry without authentication. Tests share it, so each must use its own repository."""
    directory = tmp_path_factory.mktemp("registry")
    starter = ProcessStarter(directory)
    try:
        yield Registry(find_program("docker-registry"), starter, directory / "storage")
    finally:
        starter.stop_all()


@pytest.fixture(scope="session")
def cosign(tmp_path_factory: pytest.TempPathFactory) -> Cosign:
    """cosign 2 and 3, with a key."""
    programs = {major: find_program(f"cosign{major}") for major in (2, 3)}
    return Cosign(programs, tmp_path_factory.mktemp("cosign"))


@pytest.fixture(scope="session")
def signed_images(
    registry: Registry, cosign: Cosign, tmp_path_factory: pytest.TempPathFactory
) -> dict[int, SignedImage]:
    """Two images in the registry, by the major version of the cosign that signed them."""
    return sign_images(registry, cosign, find_program("syft"), tmp_path_factory.mktemp("images"))


@pytest.fixture
def start_process(tmp_path: Path) -> Iterator[ProcessStarter]:
    """Starts processes, with logs in `tmp_path`. All are stopped when the test ends."""
    starter = ProcessStarter(tmp_path)
    yield starter
    starter.stop_all()


@pytest.fixture(scope="session")
def certificate_tree(tmp_path_factory: pytest.TempPathFactory) -> CertificateTree:
    """The CAs of a small federation."""
    return CertificateTree(tmp_path_factory.mktemp("certificates"))


@pytest.fixture(autouse=True)
def restored_logger() -> Iterator[None]:
    """Undoes the logging that an agent sets up, for tests that run its `main` within their process."""
    yield
    logger = logging.getLogger("souverix")
    if not logger.propagate:
        logger.handlers, logger.propagate = [], True
        logger.setLevel(logging.NOTSET)


@pytest.fixture(autouse=True)
def _restored_umask() -> Iterator[None]:
    """Undoes the umask that a controller sets, for tests that run its `main` within their process."""
    umask = os.umask(0o022)
    os.umask(umask)
    yield
    os.umask(umask)


@pytest.fixture
def tmpfs_path() -> Iterator[Path]:
    """A directory in memory."""
    with tempfile.TemporaryDirectory(dir="/dev/shm") as directory:
        yield Path(directory)


@pytest.fixture
def new_tpm() -> Iterator[Callable[..., swtpm.Swtpm]]:
    """Starts simulated TPMs, with the arguments of `Swtpm`. They stop when the test ends."""
    if not swtpm.is_installed():
        pytest.skip("swtpm is not installed")
    with ExitStack() as stack:
        yield lambda *arguments, **options: stack.enter_context(swtpm.Swtpm(*arguments, **options))
