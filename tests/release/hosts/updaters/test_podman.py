"""The `podman` updater, with real containers on an isolated machine. The image is built from scratch with only
a shell.
"""

import json
import os
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

from souverix.node.storage.agent_files import AgentFiles
from souverix.node.updates.image_archive import pack
from souverix.payloads.files import payload_file_name
from souverix.payloads.platforms import oci_architecture
from tests.release.hosts.updaters.containers import OPTIONS, podman_machine, shell_layer
from tests.support.builders.images import DOCKER_TYPES, OCI_TYPES, Blobs
from tests.support.processes.machine import Machine
from tests.support.processes.starter import ProcessStarter
from tests.unit.node.updaters.updater_harness import DONE, NOT_NOW, REFUSED, Target, Updater, write_config
from tools.lab.layers import layer
from tools.lab.waiting import wait_until

pytestmark = pytest.mark.timeout(600)

IMAGE = "localhost/gateway"

# The container writes a file to prove that it runs.
WORKS = "cat /version /data/config.json > /data/running; exec sleep infinity"

MAKE_IMAGE = """
set -e
mkdir -p "$0/bin"
cp /bin/busybox "$0/bin/sh"
for name in cat sleep false; do ln -sf sh "$0/bin/$name"; done
printf '%s' "$1" > "$0/version"
tar --directory="$0" --create . | podman import --quiet --change="CMD $2" - "made:$1"
podman save --quiet --output="$0.tar" "made:$1"
podman rmi "made:$1"
"""


@pytest.fixture(scope="module")
def machine(shared: Path) -> Iterator[Machine]:
    with podman_machine(shared) as machine:
        yield machine


@pytest.fixture
def workdir(shared: Path, request: pytest.FixtureRequest) -> Path:
    path = shared / str(request.node.name)
    path.mkdir()
    return path


def release(machine: Machine, directory: Path, version: str, program: str = WORKS) -> Target:
    """Builds an image that runs a shell script, with a configuration."""
    content = directory / f"image-{version}"
    command = json.dumps(["/bin/sh", "-c", program])
    machine.run("sh", "-c", MAKE_IMAGE, content, version, command)
    config = write_config(directory / f"{version}.json", version=version)
    return Target(version, content.with_name(f"{content.name}.tar"), config)


@pytest.fixture
def old(machine: Machine, workdir: Path) -> Target:
    return release(machine, workdir, "1.0")


@pytest.fixture
def updater(machine: Machine, shared: Path, workdir: Path, old: Target) -> Updater:
    settings = {
        "NAME": workdir.name,
        "IMAGE": IMAGE,
        "OPTIONS": f"{OPTIONS} --volume={workdir}:/data",
        "DIRECTORY": str(workdir),
    }
    updater = Updater(shared / "updaters" / "podman", workdir, settings, machine)
    assert updater.inspect() == {}
    updater.do("stage", "apply", "commit", target=old)
    wait_until(lambda: is_running(updater, "1.0"), "the old version runs")
    return updater


def is_running(updater: Updater, version: str) -> bool:
    running = Path(updater.environment["DIRECTORY"], "running")
    return running.exists() and running.read_text() == f'{version}{{"version": "{version}"}}'


def image_of(machine: Machine, directory: Path) -> str:
    """The id of the image that the container runs."""
    return "sha256:" + machine.run("podman", "inspect", "--format={{.Image}}", directory.name).strip()


def test_update_and_rollback(updater: Updater, machine: Machine, workdir: Path, old: Target) -> None:
    new = release(machine, workdir, "2.0")
    updater.do("stage", target=new)
    assert updater.inspect()["version"] == "1.0"
    updater.do("apply", target=new)
    wait_until(lambda: is_running(updater, "2.0"), "the new version runs")
    assert updater.inspect() == {
        "version": "2.0",
        "digest": new.digest,
        "value.image_id": image_of(machine, workdir),
        "config_file": f"{workdir}/config.json",
        "health": "ok",
    }
    updater.do("rollback", target=old)
    wait_until(lambda: is_running(updater, "1.0"), "the old version runs again")
    updater.do("commit", target=old)
    assert machine.run("podman", "images", "--format={{.Tag}}", IMAGE) == "1.0\n"


def test_previous_and_preinstalled_images_are_retained(
    machine: Machine, shared: Path, workdir: Path, old: Target
) -> None:
    image, options = "localhost/by-hand", f"{OPTIONS} --volume={workdir}:/data"
    settings = {"NAME": workdir.name, "IMAGE": image, "OPTIONS": options, "DIRECTORY": str(workdir)}
    updater = Updater(shared / "updaters" / "podman", workdir, settings, machine)

    def images() -> set[str]:
        return set(machine.run("podman", "images", "--quiet").split())

    before = images()
    machine.run("podman", "load", "--input", str(old.payload))
    machine.run("podman", "tag", "made:1.0", f"{image}:1.0")
    machine.run("podman", "rmi", "made:1.0")
    machine.run("podman", "run", "-d", f"--name={workdir.name}", *options.split(), f"{image}:1.0")
    original = image_of(machine, workdir)
    assert updater.inspect()["version"] == "1.0"
    first, second, third, bad = (release(machine, workdir, f"2.{minor}") for minor in range(4))

    updater.do("stage", "apply", target=first)
    assert updater.call("rollback", Target("1.0"), SOUVERIX_REMOVE_CONFIG="1")[0] == DONE
    assert (image_of(machine, workdir), "config_file" in updater.inspect()) == (original, False)

    for good in (first, second, third):
        updater.do("stage", "apply", "commit", target=good)
    assert len(images() - before) == 3
    updater.do("stage", "apply", target=bad)
    updater.do("rollback", target=third)
    updater.do("stage", "apply", "commit", target=Target(second.version))
    assert updater.inspect()["digest"] == second.digest
    updater.do("stage", "apply", "commit", target=Target("1.0"))
    assert (image_of(machine, workdir), updater.inspect()["version"]) == (original, "1.0")
    assert len(images() - before) == 2


def test_configuration_only_update(updater: Updater, workdir: Path) -> None:
    updater.do("stage", "apply", target=Target(config=write_config(workdir / "x.json", level=2)))
    running = workdir / "running"
    wait_until(lambda: running.read_text() == '1.0{"level": 2}', "it reads the configuration")
    assert updater.inspect()["version"] == "1.0"


def test_crashing_version_is_detected(updater: Updater, machine: Machine, workdir: Path, old: Target) -> None:
    new = release(machine, workdir, "2.0", "sleep 0.2; false")
    updater.do("stage", "apply", target=new)
    wait_until(lambda: updater.inspect()["health"] == "degraded", "its crashes are seen")
    updater.do("rollback", target=old)
    assert updater.inspect()["health"] == "ok"


def test_recovers_from_a_kill_while_replacing_the_container(
    updater: Updater, machine: Machine, workdir: Path, start_process: ProcessStarter
) -> None:
    new = release(machine, workdir, "2.0")
    updater.do("stage", target=new)
    runs = ("pgrep", "--full", "^podman run")
    updater.kill(start_process, "apply", new, when=lambda: machine.call(*runs).returncode == DONE)
    assert updater.inspect().get("health") != "ok"
    updater.do("apply", target=new)
    wait_until(lambda: is_running(updater, "2.0"), "the new version runs")
    assert updater.inspect()["health"] == "ok"


def test_recovers_from_a_kill_while_stopping_the_old_container(
    updater: Updater, machine: Machine, workdir: Path, start_process: ProcessStarter
) -> None:
    def show(field: str) -> str:
        return machine.run("podman", "inspect", f"--format={{{{.State.{field}}}}}", workdir.name)

    # This container ignores SIGTERM, so its stop takes the whole time.
    updater.environment["OPTIONS"] += " --stop-timeout=10"
    updater.do("stage", "apply", target=release(machine, workdir, "2.0"))
    process = f"/proc/{show('Pid').strip()}"
    new = release(machine, workdir, "3.0")
    updater.do("stage", target=new)
    updater.kill(start_process, "apply", new, when=lambda: show("Status") == "stopping\n")
    updater.do("apply", target=new)
    wait_until(lambda: is_running(updater, "3.0"), "the new version runs")
    wait_until(lambda: machine.call("test", "-e", process).returncode != 0, "the old one is gone")


def test_unavailable_image_is_rejected_or_postponed(updater: Updater, workdir: Path) -> None:
    assert updater.call("stage", Target("2.0", write_config(workdir / "x")))[0] == REFUSED
    updater.environment["IMAGE"] = "localhost:1/gateway"  # nothing listens there
    rejection = updater.call("stage", Target("2.0"), SOUVERIX_CONTENT_REQUIRED="yes")
    assert rejection == (REFUSED, "no artifact is available for this version, and pulling is not allowed\n")
    assert updater.call("stage", Target("sha256:" + 64 * "0"))[0] == NOT_NOW
    assert updater.inspect()["health"] == "ok"


def pack_image(machine: Machine, directory: Path, version: str, types: Sequence[str]) -> Target:
    """Builds an image's registry blobs, and the archive into which the updater service packs them."""
    blobs, architecture = Blobs(), oci_architecture(os.uname().machine)
    layers = shell_layer(machine), layer({"version": version.encode()})
    command = ["/bin/sh", "-c", WORKS]
    digest = blobs.index(blobs.manifest(architecture, *layers, command=command, types=types))
    for name, data in blobs.items():
        (directory / payload_file_name(name)).write_bytes(data)
    image, archive = blobs.image(digest, architecture), directory / f"{version}.tar"
    pack(AgentFiles(directory), digest, image.manifest.digest, image.id, archive)
    config = write_config(directory / f"{version}.json", version=version)
    return Target(version, archive, config, image.id)


def test_image_is_identified_by_its_config_digest_and_not_by_tag(
    updater: Updater, machine: Machine, workdir: Path
) -> None:
    for version, types in (("2.0", OCI_TYPES), ("3.0", DOCKER_TYPES)):
        new = pack_image(machine, workdir, version, types)
        updater.do("stage", target=new)
        machine.run("podman", "tag", image_of(machine, workdir), f"{IMAGE}:{version}")
        updater.do("apply", "commit", target=new)
        wait_until(lambda: is_running(updater, new.version), "the new version runs")  # noqa: B023 called at once
        assert updater.inspect()["digest"] == image_of(machine, workdir) == new.image_id


def test_container_without_a_recorded_image_is_adopted_and_a_manual_one_is_detected(
    updater: Updater, machine: Machine, workdir: Path, old: Target
) -> None:
    machine.run("rm", "-r", workdir / "images")
    assert updater.inspect()["digest"] == "unknown"
    container = machine.run("podman", "inspect", "--format={{.Id}}", workdir.name)
    updater.do("adopt", target=old)
    assert updater.inspect()["digest"] == old.digest
    assert machine.run("podman", "inspect", "--format={{.Id}}", workdir.name) == container

    other = machine.run("podman", "commit", "--quiet", workdir.name).split()[-1]
    by_hand = ("--replace", f"--name={workdir.name}", "--label=souverix.version=1.0", other)
    machine.run("podman", "run", "--detach", *OPTIONS.split(), *by_hand)
    assert updater.inspect()["digest"] == f"sha256:{other}"
    updater.do("stage", "apply", "commit", target=old)
    assert updater.inspect()["digest"] == old.digest


def test_container_can_follow_the_symlink_to_its_secrets(updater: Updater, workdir: Path) -> None:
    workdir.joinpath("secret").mkdir()
    updater.environment["SOUVERIX_SECRET_DIR"] = str(workdir / "secret")
    updater.do("apply", target=Target(config=write_config(workdir / "new", password="sesame")))
    assert workdir.joinpath("config.json").readlink() == workdir / "secret/config.json"
    wait_until(lambda: "sesame" in workdir.joinpath("running").read_text(), "it has read the secret")
