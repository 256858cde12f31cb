"""The `compose` updater, with Docker Compose and real containers. Podman runs on an isolated machine."""

import base64
import json
import os
import secrets
import shlex
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path

import pytest

from souverix.node.settings import parse_settings
from souverix.node.tunnels.log_sources import build_log_command
from souverix.node.updates.states import UpdateState
from souverix.templates.rendering import render
from souverix.v1.tunnel_pb2 import TunnelRequest
from tests.conftest import find_program
from tests.release.hosts.updaters.containers import SETTINGS, podman_machine
from tests.support.processes.machine import Machine
from tests.support.processes.starter import ProcessStarter
from tests.unit.node.updaters.updater_harness import DONE, REFUSED, UPDATERS, Target, Updater
from tests.unit.node.updaters.updater_service import Application
from tests.unit.templates.sample_values import AWKWARD_STRINGS
from tools.lab.layers import layer
from tools.lab.waiting import wait_until

pytestmark = pytest.mark.timeout(600)

# Container networks are created in a network namespace, so that the host is unaffected.
PREPARE = """
set -e
cd "$0"
umount /proc/sys
systemctl start systemd-journald
ip netns add containers
ip -n containers link set lo up
systemd-run --quiet --property=NetworkNamespacePath=/run/netns/containers podman system service --time=0 "unix://$0/sock"
mkdir -p root/bin
cp /bin/busybox root/bin/sh
for version in 1 2; do
    printf $version > root/version
    tar --directory=root --create . | podman import --quiet - "made:$version"
    podman image inspect --format '{{.Id}}' "made:$version" > "$version.id"
    podman save --quiet --output="$version.tar" "$(cat "$version.id")"
    podman rmi "made:$version"
done
until [ -S sock ]; do sleep 0.1; done
"""

MANIFEST = """
component = "{name}"
updater = "compose"
validate = "! grep wrong page"
[files.page]
template = "page.j2"
"""


@pytest.fixture(scope="module")
def machine(shared: Path) -> Iterator[Machine]:
    """A machine with podman, which the program `podman` in the shared directory calls."""
    find_program("docker-compose")
    with podman_machine(shared, "netavark", "aardvark-dns", "iptables") as machine:
        machine.write("/etc/containers/containers.conf", SETTINGS)
        machine.run("sh", "-c", PREPARE, shared)
        program, enter = shared / "podman", shlex.join(machine.enter)
        program.write_text(f'#!/bin/sh\nexec {enter} nsenter --net=/run/netns/containers /usr/bin/podman "$@"\n')
        program.chmod(0o755)
        yield machine


@dataclass
class ShopProject:
    """A web server with a volume, and a second container that can query it."""

    shared: Path
    name: str
    updater: Updater

    def podman(self, *arguments: str) -> str:
        return subprocess.check_output([self.shared / "podman", *arguments], text=True).strip()

    def container(self, service: str) -> str:
        return f"souverix-{self.name}-{service}-1"

    def image(self, version: str) -> str:
        return self.shared.joinpath(f"{version}.id").read_text().strip()

    def service(self, version: str, script: str = "sleep 9999", **more: object) -> object:
        image = f"sha256:{self.image(version)}"
        return {"image": image, "command": ["sh", "-c", script], "stop_signal": "SIGKILL", **more}

    def release(self, version: str, **services: object) -> Target:
        script = "cat /version >> /data/starts; httpd -f -h /"
        web = self.service(version, script, volumes=["data:/data", "${DIRECTORY}/config:/config"])
        client = self.service("1", environment={"SEEN": "${SOUVERIX_VERSION:-nothing}"})
        model = {"services": {"web": web, "client": client, **services}, "volumes": {"data": {}}}
        files = {
            "compose.yaml": json.dumps(model).encode(),
            "souverix.toml": MANIFEST.format(name=self.name).encode(),
            "page.j2": b"{{ values.text }}",
        }
        for image_version in ("1", version):
            files[f"images/{self.image(image_version)}.tar"] = (self.shared / f"{image_version}.tar").read_bytes()
        files[f"images/{'1' * 64}.tar"] = files[f"images/{self.image('1')}.tar"]
        archive = self.shared / secrets.token_hex(4)
        archive.write_bytes(layer(files))
        return Target(version, archive)

    def run(self, service: str, script: str) -> str:
        return self.podman("exec", self.container(service), "sh", "-c", script)

    def get(self, path: str) -> str:
        return self.run("web", f"until wget -qO- 127.0.0.1/{path}; do sleep 0.1; done")

    @property
    def state(self) -> tuple[str, str, str]:
        measured = self.updater.measure()
        return measured.digest or measured.damage, measured.health, measured.reason


@pytest.fixture
def shop(machine: Machine, shared: Path) -> ShopProject:
    name = f"shop{secrets.token_hex(3)}"
    shared.joinpath(name, "shop/config").mkdir(parents=True)
    environment = {
        "SOUVERIX_COMPONENT": name,
        "DIRECTORY": str(shared / name / "shop"),
        "DOCKER_HOST": f"unix://{shared}/sock",
        "PATH": f"{shared}:{os.environ['PATH']}",
    }
    return ShopProject(shared, name, Updater(UPDATERS / "compose", shared / name, environment))


def test_killed_update_is_completed_and_can_be_rolled_back(shop: ShopProject, start_process: ProcessStarter) -> None:
    old = shop.release("1")
    after_job = {"job": {"condition": "service_completed_successfully"}}
    job = shop.service("2", "true")
    new = shop.release("2", job=job, client=shop.service("1", depends_on=after_job))
    shop.updater.do("stage", "apply", "commit", target=old)
    assert shop.run("client", "until wget -qO- web/version; do sleep 0.1; done") == "1"
    assert shop.run("client", "echo $SEEN") == "nothing"
    shop.updater.do("stage", target=new)
    assert shop.state == (old.digest, "ok", "")

    def has_begun() -> bool:
        return shop.container("job") in shop.podman("ps", "--all")

    shop.updater.kill(start_process, "apply", new, when=has_begun)
    shop.updater.do("apply", target=new)
    wait_until(lambda: shop.state == (new.digest, "ok", ""), "a job may end")
    assert shop.get("version") == "2"

    shop.updater.do("rollback", "commit", target=replace(old, payload=None))
    assert shop.state == (old.digest, "ok", "")
    assert shop.get("data/starts").endswith("21")
    assert not has_begun()
    assert shop.image("2") not in shop.podman("images", "--no-trunc")

    shop.podman("stop", shop.container("client"))
    assert shop.state == (old.digest, "failed", "client is exited")
    shop.podman("create", "--replace", f"--name={shop.container('web')}", shop.image("1"), "sh")
    assert f"{shop.container('web')} was replaced" in shop.state[0]
    shop.updater.do("apply")
    assert shop.state == (old.digest, "ok", "")


def test_failed_health_check_and_crash_are_detected(shop: ShopProject) -> None:
    check = {"test": ["CMD-SHELL", "test ! -e /ill"], "retries": 1, "interval": "1s"}
    crashes_once = "[ -e /again ] && sleep 9999; touch /again; false"
    client = shop.service("1", crashes_once, restart="always")
    web = shop.service("1", healthcheck=check)
    shop.updater.do("stage", "apply", target=shop.release("1", web=web, client=client))
    degraded = ("degraded", "client was restarted after 1 crashes")
    wait_until(lambda: shop.state[1:] == degraded, "the crash is seen")
    shop.run("web", "touch /ill")
    wait_until(lambda: shop.state[1:] == ("failed", "web is unhealthy"), "it is ill")
    assert shop.updater.call("remove", SOUVERIX_PURGE="1")[0] == DONE


@pytest.mark.parametrize(
    ("service", "reason"),
    [
        ({"image": "nginx:1"}, "must reference its image by ID"),
        ({"build": "."}, "builds or downloads"),
        ({"image": f"sha256:{'0' * 64}"}, "has no archive"),
        ({"image": f"sha256:{'1' * 64}"}, "contains a different image"),
        ({"extends": {"file": "${DIRECTORY}/config.json", "service": "x"}}, "not-in-the-release"),
    ],
)
def test_references_to_content_outside_the_release_are_rejected(
    shop: ShopProject, service: object, reason: str
) -> None:
    config = Path(shop.updater.environment["DIRECTORY"], "config.json")
    config.write_text(json.dumps({"services": {"x": shop.service("1")}}))
    code, output = shop.updater.call("stage", shop.release("1", more=service))
    assert (code, reason in output) == (REFUSED, True), output


def test_an_application_gets_its_files_is_repaired_and_keeps_its_volume_until_it_is_purged(
    shop: ShopProject, start_process: ProcessStarter
) -> None:
    application, release = Application(start_process, shop.updater), shop.release("1")
    done = (UpdateState.SUCCEEDED, "")
    assert application.update_to(release, text="open") == done
    assert application.after(lambda: shop.podman("rm", "--force", shop.container("web"))) == done
    assert shop.get("data/starts") == "11"
    assert application.update_to(release, text="wrong")[0] == UpdateState.FAILED
    assert shop.get("config/page") == "open"

    shop.podman("volume", "create", "of-another")
    assert application.end("removed") == done
    assert shop.name not in shop.podman("ps", "--all") + shop.podman("network", "ls")
    assert shop.name in shop.podman("volume", "ls")
    assert application.end("purged") == done
    assert shop.name not in shop.podman("volume", "ls")
    assert "of-another" in shop.podman("volume", "ls")


def test_containers_cannot_store_data_in_the_release_directory(shop: ShopProject) -> None:
    for volume, expected in (("./db:/db", REFUSED), (".:/db", REFUSED), ("./images:/db:ro", DONE)):
        release = shop.release("1", more=shop.service("1", volumes=[volume]))
        code, output = shop.updater.call("stage", release)
        assert (code, "has a writable mount inside the release" in output) == (expected, expected == REFUSED)


def test_service_receives_only_the_secrets_symlinked_from_its_mounts(shop: ShopProject) -> None:
    secret = shop.updater.own_directory / "secret"
    secret.joinpath("config").mkdir(parents=True)
    for name in ("config/page", "config.json"):
        secret.joinpath(name).write_text("sesame")
        Path(shop.updater.environment["DIRECTORY"], name).symlink_to(secret / name)
    shop.updater.environment["SOUVERIX_SECRET_DIR"] = str(secret)
    more = shop.service("1", volumes=["${DIRECTORY}/config/page:/page:ro"])
    shop.updater.do("stage", "apply", target=shop.release("1", more=more))
    assert shop.run("web", f"ls {secret}; cat /config/page") == "config\nsesame"
    assert shop.run("more", f"test ! -e {secret} && cat /page") == "sesame"
    shop.updater.do("remove")


def test_unless_stopped_service_starts_at_boot(shop: ShopProject, machine: Machine) -> None:
    """In Debian's podman 4.3.1, podman-restart.service only starts containers with `restart-policy=always`."""
    release = shop.release(
        "1", web=shop.service("1", restart="unless-stopped"), client=shop.service("1", restart="always")
    )
    shop.updater.do("stage", "apply", target=release)
    shop.podman("stop", shop.container("web"), shop.container("client"))
    machine.write(
        "/etc/systemd/system/podman-restart.service.d/network.conf",
        "[Service]\nNetworkNamespacePath=/run/netns/containers\n",
    )
    machine.run("sh", "-c", "systemctl daemon-reload && systemctl start podman-restart")
    assert shop.state == (release.digest, "ok", "")
    shop.updater.do("remove")


def test_logs_include_named_containers_even_after_a_rollback(shop: ShopProject, machine: Machine) -> None:
    """Podman 4.3.1 writes a container's name to the journal, but not its labels."""
    journal = {"driver": "journald"}
    old = shop.release("1", web=shop.service("1", "echo from web; sleep 9999", logging=journal))
    job = shop.service("1", "echo from job; false", container_name="migration", logging=journal)
    after_job = {"job": {"condition": "service_completed_successfully"}}
    new = shop.release("2", job=job, client=shop.service("1", depends_on=after_job))
    shop.updater.do("stage", "apply", "commit", target=old)
    shop.updater.do("stage", target=new)
    assert shop.updater.call("apply", new)[0] != DONE
    shop.updater.do("rollback", target=replace(old, payload=None))

    environment = {"DIRECTORY": shop.updater.environment["DIRECTORY"]}
    command = build_log_command(
        parse_settings(components={shop.name: {"updater": "compose", "environment": environment}}),
        TunnelRequest(logs={"component": shop.name}, role_checked=True),
    )
    machine.run("journalctl", "--sync")
    log = machine.run(*command)
    assert "from web" in log
    assert "from job" in log
    shop.updater.do("remove")


def test_compose_and_systemd_read_quoted_values_unchanged(shop: ShopProject, machine: Machine) -> None:
    """Docker Compose 5.5.1 expands variables within double quotes in an `env_file`. systemd 252 does not."""
    values = {f"V{index}": text for index, text in enumerate(AWKWARD_STRINGS)}
    template = "{% for name in values %}{{ name }}={{ values[name] | env_quote }}\n{% endfor %}"
    template += "JSON={{ 'pa$word' | tojson }}\n"
    file = Path(shop.updater.environment["DIRECTORY"], "config/env")
    file.write_text(render({"env": template}, values, {}).files["env"])
    client = shop.service("1", env_file="${DIRECTORY}/config/env")
    shop.updater.do("stage", "apply", target=shop.release("1", client=client))

    dump = "base64 /proc/self/environ"
    unit = ("systemd-run", "--quiet", "--property=Type=oneshot", f"--property=EnvironmentFile={file}")
    machine.run(*unit, "sh", "-c", f"{dump} > {file}.out")
    in_container, in_unit = (
        set(base64.b64decode(output).decode().split("\0"))
        for output in (shop.run("client", dump), file.with_suffix(".out").read_text())
    )
    expected = {f"{name}={text}" for name, text in values.items()}
    assert in_container >= {*expected, "JSON=pa"}
    assert in_unit >= {*expected, "JSON=pa$word"}
    shop.updater.do("remove")
