"""An earlier release is built once, and its programs run none of the current code."""

import fcntl
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest.mock import Mock

import pytest

from souverix.v1.controller_pb2 import ListControllersRequest
from tools.lab import builds
from tools.lab import federation as local_federation
from tools.lab.builds import CURRENT_BUILD, RELEASES, REPOSITORY, BuildError, build_release
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.waiting import eventually, wait_until

ROOT = DomainPlan("global", kind="global", level="global", log="sqlite")


def test_release_installs_and_runs_everything_without_the_current_code(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    old, interpreters, start_process = build_release("0.1.0"), set(), local_federation.start_process

    def record_interpreter(directory, name, command, environment):
        interpreters.add(command[0])
        return start_process(directory, name, command, environment)

    monkeypatch.setattr(local_federation, "start_process", record_interpreter)
    monkeypatch.setenv("PYTHONPATH", str(REPOSITORY))
    monkeypatch.chdir(REPOSITORY)

    plans = (ROOT, DomainPlan("zone", "global", log="sqlite"))
    with LocalFederation(tmp_path, plans, default_build=old) as federation, federation.client("global") as client:
        federation.start_all()
        federation.start_agent("zone", "edge-1")
        federation.wait_for_version("agent/edge-1")

        # The version comes from the package's metadata, but the feature level comes from its code.
        @eventually
        def _() -> None:
            listed = [peer.build for peer in client.call(ListControllersRequest()).controllers]
            assert [(build.version, build.feature_level) for build in listed] == [("0.1.0", 1)] * 2

        for running in federation.processes.values():
            assert repr(str(REPOSITORY)) not in print_child_module_path(running.pid)

    assert interpreters == {old.python}


def print_child_module_path(pid: int) -> str:
    """Returns the `sys.path` of a child that a process starts with `sys.executable -P`, as the programs do."""
    process = Path(f"/proc/{pid}")
    python = (process / "cmdline").read_text().split("\0")[0]
    environment = dict(entry.split("=", 1) for entry in (process / "environ").read_text().split("\0") if entry)
    command = [python, "-P", "-c", "import sys; print(sys.path)"]
    return subprocess.check_output(command, cwd=process / "cwd", env=environment, text=True)


def test_relay_and_agent_work_with_either_build(tmp_path: Path) -> None:
    old, relay, agent, controller = build_release("0.1.0"), "agent/relay-1", "agent/edge-1", "global/r1"
    with LocalFederation(tmp_path, [ROOT], default_build=old) as federation:
        federation.start_all()
        federation.start_relay("global", "relay-1")
        federation.start_agent("global", "edge-1", server=federation.relay_address("relay-1"))
        federation.wait_for_version(agent)

        for build in (CURRENT_BUILD, old):
            for process in (relay, controller, agent):
                federation.restart(process, build)
                federation.wait_for_version(process)
                for command in ("wait node edge-1 --for mode=LIVE --wait-timeout 60s", "command ping edge-1 --wait"):
                    result = federation.run_ctl("global", *command.split())
                    assert result.returncode == 0, result


def test_interrupted_build_is_repeated_once_by_concurrent_callers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    leftover, installed = tmp_path / "0.1.0" / "leftover", []
    flock = Mock(wraps=fcntl.flock)

    def interrupt(*_: object) -> None:
        leftover.touch()
        raise KeyboardInterrupt

    def install(build: builds.Build, *_: object) -> None:
        wait_until(lambda: flock.call_count == 3, "the other callers wait for the lock")
        installed.append(build)

    monkeypatch.setattr(builds, "_install", interrupt)
    with pytest.raises(KeyboardInterrupt):
        build_release("0.1.0", tmp_path)

    monkeypatch.setattr(builds, "_install", install)
    monkeypatch.setattr(fcntl, "flock", flock)
    with ThreadPoolExecutor(3) as pool:
        results = list(pool.map(build_release, ["0.1.0"] * 3, [tmp_path] * 3))

    assert len(installed) == 1
    assert results == installed * 3
    assert not leftover.exists()


def test_shallow_clone_is_told_to_fetch_the_history(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    clone = tmp_path / "shallow"
    subprocess.run(["git", "clone", "--quiet", "--depth=1", "--no-checkout", REPOSITORY.as_uri(), clone], check=True)
    monkeypatch.setattr(builds, "REPOSITORY", clone)

    with pytest.raises(BuildError, match=f"{RELEASES['0.1.0'].commit} is not in .* `git fetch --unshallow`"):
        build_release("0.1.0", tmp_path / "cache")
