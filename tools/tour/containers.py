"""A podman with a store of its own, and images that are made without a registry."""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import subprocess
import tempfile
from collections.abc import Mapping
from pathlib import Path

from souverix.formats.oci import digest_of
from souverix.payloads.platforms import oci_architecture
from tools.lab.layers import layer
from tools.tour.shell import run, shown
from tools.tour.stage import WAIT_S, Stage

#: Options of `podman run` that ask little of the host, which may itself be a container.
OPTIONS = (
    "--network=host --ipc=none --cgroups=disabled --stop-timeout=0"
    " --ulimit=nofile=1000:1000 --ulimit=nproc=1000:1000"
)

#: The programs of each image. They are this host's, with their libraries.
SLEEP, CAT = "/bin/sleep", "/bin/cat"

#: Each call has its own mounts, so none stays on the host. crun refuses a host with both versions of control groups.
WRAPPER = """\
#!/bin/sh
exec unshare --mount sh -c 'mount -t cgroup2 cgroup2 /sys/fs/cgroup 2> /dev/null; exec "$@"' - \\
    {podman} --root={store}/root --runroot={store}/run --tmpdir={store}/tmp \\
    --storage-driver=vfs --cgroup-manager=cgroupfs --events-backend=none "$@"
"""


class NoContainers(Exception):
    """This host cannot run the tour's containers. The message says why."""


async def own_podman(stage: Stage, directory: Path) -> Path:
    """Writes a program `podman` into a directory, runs a container with it, and returns it.

    Its containers and images are removed when the tour ends. Raises `NoContainers`.
    """
    installed = shutil.which("podman")
    if not installed:
        raise NoContainers("podman is not installed")
    if os.geteuid():
        raise NoContainers("the tour does not run as root")
    # Not in the tour's directory: podman permits only 50 characters for this path.
    store = stage.cleanups.enter_context(
        tempfile.TemporaryDirectory(prefix="souverix-", ignore_cleanup_errors=True)
    )
    podman, trial = directory / "podman", directory / "trial.tar"
    podman.write_text(WRAPPER.format(podman=shlex.quote(installed), store=shlex.quote(store)))
    podman.chmod(0o755)
    remove = [str(podman), "rm", "--all", "--force"]
    stage.cleanups.callback(
        lambda: subprocess.run(remove, capture_output=True, timeout=WAIT_S, check=False)
    )
    trial.write_bytes(image_of({}))
    line = f"{shown(podman)} run --quiet --rm {OPTIONS} docker-archive:{shown(trial)} {SLEEP} 0"
    code, output = await run(line)
    if code:
        raise NoContainers(f"podman fails here ({output[-300:]})")
    return podman


def image_of(files: Mapping[str, bytes]) -> bytes:
    """Returns an image with these files, as `podman save` writes one. Its container only waits."""
    linked = subprocess.run(["ldd", SLEEP, CAT], capture_output=True, text=True, check=False).stdout
    paths = (SLEEP, CAT, *re.findall(r"(/\S+) \(0x", linked))
    content = layer({**{path[1:]: Path(path).read_bytes() for path in paths}, **files})
    config = {
        "os": "linux",
        "architecture": oci_architecture(os.uname().machine),
        "rootfs": {"type": "layers", "diff_ids": [digest_of(content)]},
        "config": {"Cmd": [SLEEP, "infinity"]},
    }
    manifest = [{"Config": "config.json", "Layers": ["layer.tar"]}]
    return layer(
        {
            "manifest.json": json.dumps(manifest).encode(),
            "config.json": json.dumps(config).encode(),
            "layer.tar": content,
        }
    )
