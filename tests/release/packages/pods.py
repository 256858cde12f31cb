"""Runs the pods of a rendered StatefulSet without a cluster. Needs root.

Containers have the chart's commands, user, mounts and file modes, and a read-only root file system. The working tree
stands in for the image. Pods share the host's network, so their listeners get free loopback ports.
"""

import base64
import io
import os
import re
import shlex
import subprocess
import sys
import tarfile
from collections import defaultdict
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from tests.support.processes.starter import ProcessStarter, RunningProcess, free_port

#: The host's directories that make up the image.
IMAGE = (
    "/usr",
    "/bin",
    "/lib",
    "/lib64",
    "/dev",
    "/proc",
    sys.base_prefix,
    sys.prefix,
    str(Path(__file__).resolve().parents[3]),
)

#: The volume that a container runtime mounts under `/dev` in every pod.
SHARED_MEMORY = "shm"


class Pod:
    """One pod of a StatefulSet. Its volumes are in `directory`, and persist across starts."""

    def __init__(self, name: str, directory: Path, starter: ProcessStarter) -> None:
        self.name = name
        self.directory = directory
        #: The loopback address of each container port.
        self.addresses = defaultdict[int, str](lambda: f"127.0.0.1:{free_port()}")
        self._starter = starter
        self._spec: Any = None

    def start(self, stateful_set: Any, files: Mapping[str, Mapping[str, bytes]]) -> RunningProcess:
        """Runs the init containers, and starts the main one. `files` has each Secret and ConfigMap by name."""
        self._spec = stateful_set["spec"]["template"]["spec"]
        claims = [claim["metadata"] for claim in stateful_set["spec"]["volumeClaimTemplates"]]
        volumes: list[Any] = [*claims, *self._spec["volumes"], {"name": SHARED_MEMORY}]
        for volume in volumes:
            path = self.directory / volume["name"]
            path.mkdir(parents=True, exist_ok=True)
            os.chown(path, 0, self._spec["securityContext"]["fsGroup"])
            path.chmod(0o2775)
            if source := volume.get("secret") or volume.get("configMap"):
                content = files[source.get("secretName") or source["name"]]
                self._project(path, content, source.get("defaultMode", 0o644))
        for container in self._spec["initContainers"]:
            subprocess.run(self._enter(container), check=True)
        return self._starter(self.name, self._enter(self._spec["containers"][0]))

    def execute(self, container_name: str, command: Sequence[str], stdin: bytes = b"") -> str:
        """Runs a command as `kubectl exec` does, and returns its standard output."""
        [container] = [container for container in self._spec["containers"] if container["name"] == container_name]
        done = subprocess.run(self._enter(container, command), input=stdin, capture_output=True, check=False)
        assert done.returncode == 0, done.stderr.decode()
        return done.stdout.decode()

    def copy_in(self, container_name: str, source: Path, target: Path) -> None:
        """Copies a file or directory into the pod with `tar`, as `kubectl cp` does."""
        archive = io.BytesIO()
        with tarfile.open(fileobj=archive, mode="w") as tar:
            tar.add(source, target.name)
        self.execute(container_name, ["tar", "-xC", str(target.parent)], archive.getvalue())

    def copy_out(self, container_name: str, source: Path, target: Path) -> None:
        """Copies a directory out of the pod."""
        encoded = self.execute(container_name, ["sh", "-c", f"tar -cC {source} . | base64"])
        target.mkdir(exist_ok=True)
        subprocess.run(["tar", "-xoC", target], input=base64.b64decode(encoded), check=True)

    def _project(self, volume: Path, files: Mapping[str, bytes], mode: int) -> None:
        """Writes files behind symbolic links, as the kubelet does."""
        (volume / "..data").mkdir(exist_ok=True)
        for name, content in files.items():
            file = volume / "..data" / name
            file.write_bytes(re.sub(rb"0\.0\.0\.0:(\d+)", lambda port: self.addresses[int(port[1])].encode(), content))
            file.chmod(mode)
            (volume / name).unlink(missing_ok=True)
            (volume / name).symlink_to(file.relative_to(volume))

    def _enter(self, container: Any, command: Sequence[str] = ()) -> list[str]:
        """Returns the command line that runs `command`, or else the container's own command, in the container."""
        root, user = self.directory / "root", self._spec["securityContext"]
        command = command or [
            word.replace("$(POD_NAME)", self.name) for word in (*container["command"], *container.get("args", ()))
        ]
        mounts = [
            (self.directory / mount["name"], mount["mountPath"], "ro" if mount.get("readOnly") else "rw")
            for mount in container["volumeMounts"]
        ]
        mounts += [(Path(path), path, "ro") for path in IMAGE if Path(path).exists()]
        mounts.append((self.directory / SHARED_MEMORY, f"/dev/{SHARED_MEMORY}", "rw"))
        steps = [
            ["mount", "--mkdir", "--types=tmpfs", "--options=mode=755", "image", str(root)],
            *(
                ["mount", "--mkdir", f"--options=rbind,{access}", str(source), f"{root}{target}"]
                for source, target, access in mounts
            ),
            ["mount", "--options=remount,ro", str(root)],
            [
                *("exec", "chroot", f"--userspec={user['runAsUser']}:{user['runAsGroup']}"),
                *(f"--groups={user['fsGroup']}", str(root), "env", "--ignore-environment"),
                *(f"PATH={sys.prefix}/bin:/usr/bin", "HOME=/var/lib/souverix", *command),
            ],
        ]
        return ["unshare", "--mount", "sh", "-ec", "\n".join(map(shlex.join, steps))]
