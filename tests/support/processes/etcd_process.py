"""A real etcd for tests, on free loopback ports. Tests can kill, pause and restart it."""

import http.client
import shutil
import subprocess
from collections.abc import Sequence
from pathlib import Path

from controller.eventlog.etcd.access import EtcdPassword
from controller.eventlog.etcd.executable import detect_etcd_version
from tests.conftest import find_program
from tests.support.processes.starter import ProcessStarter, RunningProcess, accepts_connections, free_port


class EtcdProcess:
    """One etcd member. `tls`: the given flags enable TLS on its client port."""

    def __init__(
        self, starter: ProcessStarter, binary: Path, data: Path, *flags: str, tls: bool = False, name: str = "test"
    ) -> None:
        self._starter = starter
        self._binary = binary
        self._tls = tls
        self._login: list[str] = []
        self.name = name
        self.data = data
        self.port = free_port()
        self.peer_url = f"http://127.0.0.1:{free_port()}"
        client = f"{'https' if tls else 'http'}://127.0.0.1:{self.port}"
        self._cluster = [f"--initial-cluster={name}={self.peer_url}"]
        self._command = [
            str(binary),
            f"--name={name}",
            f"--listen-client-urls={client}",
            f"--advertise-client-urls={client}",
            f"--listen-peer-urls={self.peer_url}",
            f"--initial-advertise-peer-urls={self.peer_url}",
            # Short elections allow short leases, and so short tests.
            "--heartbeat-interval=50",
            "--election-timeout=500",
            "--bcrypt-cost=4",
            "--logger=zap",
            "--log-level=error",
            *flags,
        ]
        self._running: RunningProcess | None = None

    @property
    def endpoint(self) -> str:
        """The address for clients. It stays the same after a restart."""
        return f"127.0.0.1:{self.port}"

    @property
    def series(self) -> tuple[int, int]:
        """The major and minor version."""
        return detect_etcd_version(str(self._binary))

    def etcdctl(self, *arguments: str) -> str:
        """Runs etcdctl as the operator, without TLS, and returns its output."""
        options = (f"--endpoints={self.endpoint}", "--dial-timeout=60s", "--command-timeout=60s")
        return _run("etcdctl", *options, *self._login, *arguments)

    def require_password(self, prefix: str) -> EtcdPassword:
        """Enables authentication. Returns a user who may only access the keys below `prefix`."""
        for command in (
            "user add root:example",
            "user add souverix:example",
            "role add souverix",
            f"role grant-permission souverix --prefix readwrite {prefix}/",
            "user grant-role souverix souverix",
            "auth enable",
        ):
            self.etcdctl(*command.split())
        self._login = ["--user=root:example"]
        return EtcdPassword("souverix", "example")

    def save_snapshot(self, name: str) -> None:
        """Saves a snapshot beside the data directory."""
        self.etcdctl("snapshot", "save", str(self.data.with_name(f"{name}.db")))

    def restore_snapshot(self, name: str, *flags: str) -> None:
        """Kills etcd, replaces its data by `snapshot restore` with the flags, and starts it again."""
        self.kill()
        shutil.rmtree(self.data)
        _run(
            "etcdctl" if self.series == (3, 4) else "etcdutl",
            *("snapshot", "restore", str(self.data.with_name(f"{name}.db"))),
            f"--data-dir={self.data}",
            f"--name={self.name}",
            f"--initial-cluster={self.name}={self.peer_url}",
            f"--initial-advertise-peer-urls={self.peer_url}",
            *flags,
        )
        self.start()

    def join(self, members: Sequence[EtcdProcess], state: str) -> None:
        """Configures cluster membership for a start without data. `state` is "new" or "existing"."""
        urls = ",".join(f"{member.name}={member.peer_url}" for member in members)
        self._cluster = [f"--initial-cluster={urls}", f"--initial-cluster-state={state}"]

    def start(self) -> None:
        """Starts etcd and waits until it serves."""
        self.launch()
        self.wait_until_serving()

    def launch(self) -> None:
        """Starts etcd without waiting, because a cluster's first member cannot serve until there is a quorum."""
        command = [*self._command, f"--data-dir={self.data}", *self._cluster]
        self._running = self._starter(f"etcd-{self.name}", command)

    def wait_until_serving(self) -> None:
        """Waits until etcd serves."""
        assert self._running is not None
        if self._tls:
            self._running.wait_for_port(self.port)
        else:
            self._running.wait_until(self._is_healthy, "etcd is healthy")

    def kill(self) -> None:
        """Kills etcd."""
        assert self._running is not None
        self._running.kill()

    def pause(self) -> None:
        """Pauses etcd, which keeps its connections open but stops responding."""
        assert self._running is not None
        self._running.pause()

    def resume(self) -> None:
        """Resumes etcd after `pause`."""
        assert self._running is not None
        self._running.resume()

    def _is_healthy(self) -> bool:
        if not accepts_connections(self.port):
            return False
        connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=1)
        try:
            connection.request("GET", "/health")
            return connection.getresponse().status == http.HTTPStatus.OK
        except OSError:
            return False
        finally:
            connection.close()


def _run(program: str, *arguments: str) -> str:
    command = [str(find_program(program)), *arguments]
    done = subprocess.run(command, env={}, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout
