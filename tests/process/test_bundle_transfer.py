"""The commands of the units in deploy/examples/bundle-transfer sync two real controllers through a directory."""

import os
import re
import shlex
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from souverix.cli.exit_codes import ExitCode
from tests.process.ctl import Ctl
from tests.process.updated_nodes import TOP
from tools.lab.federation import LocalFederation
from tools.lab.layout import OPERATOR, DomainPlan

RECIPE = Path(__file__).resolve().parents[2] / "deploy/examples/bundle-transfer"


class Site:
    """A controller's host on which the recipe is installed."""

    def __init__(self, federation: LocalFederation, domain: str, directory: Path) -> None:
        self.ctl = Ctl.at(federation, domain)
        self.shared, self.state, self._settings = directory / "shared", directory / "state", directory / "bundles.conf"
        self.inbox = self.shared / "from/peer"
        self.inbox.mkdir(parents=True)
        self.state.mkdir()
        self._settings.write_text((RECIPE / "bundles.conf").read_text())
        context = federation.context(domain, OPERATOR)
        self.configure(
            SOUVERIX_SERVER=context.server,
            SOUVERIX_SERVER_NAME=context.server_name,
            SOUVERIX_TLS=context.tls,
            SOUVERIX_PRINCIPAL=context.principal,
            SHARED_DIR=self.shared,
            STATE_DIR=self.state,
            SETTLE_S=0,
        )

    def configure(self, **settings: object) -> None:
        with self._settings.open("a") as file:
            file.writelines(f"{name}={shlex.quote(str(value))}\n" for name, value in settings.items())

    def start(self, unit: str, code: int = 0) -> str:
        """Runs a service's command, asserts its exit code, and returns its output."""
        template, _, instance = unit.partition("@")
        [line] = re.findall("^ExecStart=(.*)", (RECIPE / f"{template}@.service").read_text(), re.MULTILINE)
        program, *arguments = shlex.split(line.replace("%i", instance))
        result = subprocess.run(
            [RECIPE / Path(program).name, *arguments],
            env={"PATH": f"{Path(sys.executable).parent}:{os.defpath}", "BUNDLES_CONF": str(self._settings)},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            check=False,
        )
        assert result.returncode == code, result
        return result.stdout + result.stderr

    def export(self, domain: str) -> Path:
        """Runs the export service, and returns the new file."""
        return Path(self.start(f"souverix-outbox@{domain}").splitlines()[0])

    def receive(self, name: str, content: bytes) -> None:
        (self.inbox / name).write_bytes(content)

    def list_files(self, directory: str) -> set[str]:
        return {file.name for file in (self.state / directory / "peer").iterdir()}

    def wrap_cp(self, script: str) -> None:
        """Replaces `cp` in the recipe with a shell function. Its arguments are an option, the source and the target."""
        with self._settings.open("a") as file:
            file.write(f"cp() {{ {script}; }}\n")


def backdate(*files: Path) -> None:
    week_ago_s = time.time() - 7 * 86_400
    for file in files:
        os.utime(file, (week_ago_s, week_ago_s))


@pytest.fixture(scope="module")
def federation(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalFederation]:
    plans = [TOP, DomainPlan("island", "global", log="sqlite", air_gapped=True)]
    with LocalFederation(tmp_path_factory.mktemp("federation"), plans) as federation:
        federation.start_all()
        yield federation


@pytest.fixture
def root(federation: LocalFederation, tmp_path: Path) -> Site:
    return Site(federation, "global", tmp_path / "root")


@pytest.fixture
def island(federation: LocalFederation, tmp_path: Path) -> Site:
    return Site(federation, "island", tmp_path / "island")


def test_a_site_recovers_from_damaged_transfers_without_help(root: Site, island: Site) -> None:
    first = root.export("island")
    island.receive(first.name, first.read_bytes()[:-100])
    assert first.name in island.start("souverix-inbox@import", ExitCode.NOT_INTACT)
    assert island.list_files("rejected") == {first.name}

    lost = root.export("island")
    interrupted = first.with_name(f".{first.name}.partial")
    interrupted.touch()
    backdate(first, interrupted, island.state / "rejected/peer" / first.name)
    root.ctl("create", "policy", "global/till", "--version", "till=1.0", "--yes")
    intact = root.export("island")
    assert set(intact.parent.iterdir()) == {lost, intact}
    island.receive(lost.name, b"")
    island.receive(intact.name, intact.read_bytes())
    island.receive(".partial.svxb", b"")
    (island.inbox / "link.svxb").symlink_to(intact)

    assert f"{lost.name}: its content is unknown" in island.start("souverix-inbox@import")
    island.ctl("get", "policy", "global/till")
    assert {file.name for file in island.inbox.iterdir()} == {".partial.svxb", "link.svxb"}
    assert island.list_files("pending") == island.list_files("rejected") == set()


def test_a_reviewed_bundle_waits_unchanged_until_it_is_imported(root: Site, island: Site) -> None:
    root.ctl("create", "policy", "global/reviewed", "--version", "web=1.0", "--yes")
    bundle = root.export("island")
    island.receive(bundle.name, bundle.read_bytes())
    island.configure(SETTLE_S=3600)
    assert island.start("souverix-inbox@review") == ""
    island.configure(SETTLE_S=0)

    with (island.inbox / bundle.name).open("r+b") as sender:
        assert "policy global/reviewed created" in island.start("souverix-inbox@review")
        sender.truncate(0)
    assert "global/reviewed" not in island.ctl.run("get", "policy", "global/reviewed").out

    assert "APPLIED" in island.start("souverix-inbox@import")
    island.ctl("get", "policy", "global/reviewed")


def test_files_stay_pending_after_a_failure_that_is_not_damage(root: Site) -> None:
    misaddressed = root.export("island")
    root.receive(misaddressed.name, misaddressed.read_bytes())

    assert f"{misaddressed.name}: the bundle was exported for" in root.start("souverix-inbox@import", ExitCode.CONFLICT)
    assert root.list_files("pending") == {misaddressed.name}


def test_a_peers_file_neither_replaces_nor_blocks_the_bundle_of_another_peer(root: Site, island: Site) -> None:
    bundle, misaddressed = root.export("island"), island.export("global")
    island.receive(bundle.name, bundle.read_bytes())
    for peer in ("earlier", "sooner"):
        (directory := island.inbox.with_name(peer)).mkdir()
        (directory / bundle.name).write_bytes(misaddressed.read_bytes())

    assert "APPLIED" in island.start("souverix-inbox@import", ExitCode.CONFLICT)
    assert island.list_files("pending") == set()


@pytest.mark.parametrize("size_bytes", [0, -100])
def test_a_damaged_copy_does_not_displace_a_bundle_that_awaits_its_import(
    root: Site, island: Site, size_bytes: int
) -> None:
    bundle = root.export("island")
    island.receive(bundle.name, bundle.read_bytes())
    island.start("souverix-inbox@review")
    backdate(island.state / "pending/peer" / bundle.name)
    island.receive(bundle.name, bundle.read_bytes()[:size_bytes])

    assert "APPLIED" in island.start("souverix-inbox@import")


def test_a_failed_review_deletes_no_old_bundle(root: Site, island: Site) -> None:
    old, damaged = root.export("island"), root.export("island")
    island.receive(old.name, old.read_bytes())
    island.start("souverix-inbox@review")
    backdate(island.state / "pending/peer" / old.name)
    island.receive(damaged.name, b"")

    island.start("souverix-inbox@review", ExitCode.NOT_INTACT)
    assert island.list_files("pending") == {old.name, damaged.name}

    new = root.export("island")
    island.receive(new.name, new.read_bytes())
    island.start("souverix-inbox@review")
    assert island.list_files("pending") == {damaged.name, new.name}


def test_a_file_that_is_replaced_while_it_is_collected_is_not_lost(root: Site, island: Site) -> None:
    bundle = root.export("island")
    content = bundle.read_bytes()
    island.receive(bundle.name, content[:-100])
    island.wrap_cp(f'command cp "$@" && mv {shlex.quote(str(bundle))} "$2"')

    island.start("souverix-inbox@import", ExitCode.NOT_INTACT)

    assert (island.inbox / bundle.name).read_bytes() == content


def test_a_file_that_cannot_be_collected_fails_the_service(island: Site) -> None:
    island.receive("unreadable.svxb", b"")
    island.wrap_cp("false")

    island.start("souverix-inbox@import", ExitCode.FAILED)

    assert (island.inbox / "unreadable.svxb").exists()
