"""Supervises an embedded etcd process for a controller that has no external etcd endpoints.

etcd serves clients only on loopback with mTLS, and exits with the controller. If it is a member of a cluster formed by
the replicas (`membership.py`), it also listens for peer traffic.

Snapshots must be frequent, because etcd keeps all requests since the last snapshot in memory and a commit can be 1 MiB.
Old revisions, most of which belong to the head key, are removed by revision-based auto-compaction.
"""

import asyncio
import logging
import os
import socket
import sys
import time
from collections import deque
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Self

from controller.eventlog import die_with_parent
from controller.eventlog.disk import disk_unwritable_reason
from controller.eventlog.errors import LogRequestRejected, LogUnavailable
from controller.eventlog.etcd.access import EtcdAccess, TlsFiles
from controller.eventlog.etcd.client import Etcd
from controller.eventlog.etcd.connection import RetryBackoff
from controller.eventlog.etcd.errors import EtcdError
from controller.eventlog.etcd.executable import detect_etcd_version, etcd_environment, find_etcd
from controller.eventlog.membership import ClusterMember, Membership
from souverix.tasks import restart_on_failure, spawn

START_TIMEOUT_S = 30.0
"""Timeout for etcd to become healthy. Replaying a large write-ahead log after a crash takes several seconds."""
MEMBER_START_TIMEOUT_S = 200.0
"""Startup timeout for a cluster member, which must wait for a quorum and may have to receive a full snapshot."""
START_ATTEMPTS = 3
"""Number of start attempts. Each attempt uses different ports."""
HEALTH_CHECK_INTERVAL_S = 0.05
"""Interval between health checks."""
STOP_TIMEOUT_S = 5.0
"""Timeout for a graceful shutdown, after which etcd is killed. etcd recovers safely from being killed."""
INITIAL_RESTART_DELAY_S = 0.1
MAX_RESTART_DELAY_S = 10.0
"""Maximum restart backoff. The backoff prevents a tight crash loop on a broken disk."""
STABLE_AFTER_S = 30.0
"""The restart backoff is reset if etcd ran for at least this long."""
SNAPSHOT_COUNT = 2_000
"""Number of requests between snapshots. etcd keeps these requests, plus another 5,000, in memory."""
RETAINED_FILES = 2
"""Number of old write-ahead log files (64 MB each) and snapshots to retain. Crash recovery does not need them, and
lagging members catch up from a snapshot.
"""
RETAINED_REVISIONS = 10_000
"""Number of revisions that a watch can fall behind before it has to catch up with range reads."""
COMPACTION_BATCH_LIMIT = 200
"""Number of key versions that etcd compacts at a time, while all writes wait. With large commits, the default of 1,000
blocks etcd for seconds, which can expire the leader's lease.
"""
QUOTA_BYTES = 8 * 1024**3
"""Database size at which etcd rejects writes. This is etcd's recommended maximum."""
MAX_OUTPUT_BYTES = 4 * 1024 * 1024
"""etcd's output file is rotated at startup if it exceeds this size. One old file is kept."""
OUTPUT_TAIL_LINES = 5
"""Number of lines of etcd output to include in error messages."""

_log = logging.getLogger(__name__)


class EmbeddedEtcd:
    """A supervised local etcd with its data in `directory`."""

    def __init__(self, binary: str, directory: Path, member: ClusterMember | None = None) -> None:
        self._binary = binary
        self._member = member
        self._environment: dict[str, str] = {}
        self._directory = directory
        self._output_path = directory / "etcd.log"
        self._tls: TlsFiles | None = None
        self._client_port = 0
        self._peer_port = 0
        self._process: asyncio.subprocess.Process | None = None
        self._supervisor: asyncio.Task[None] | None = None

    @property
    def pid(self) -> int | None:
        """The process ID, or None while etcd is not running."""
        return self._process.pid if self._process is not None else None

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    @property
    def access(self) -> EtcdAccess:
        """The client connection settings. The endpoint does not change when etcd restarts."""
        return EtcdAccess(endpoints=(f"127.0.0.1:{self._client_port}",), tls=self._tls)

    async def start(self) -> None:
        """Start etcd and wait until it is healthy.

        Must be called from the main thread, because the kernel sends the parent-death signal when the spawning thread
        exits. Raises LogRequestRejected if the binary is missing or unsupported, and LogUnavailable if etcd fails to
        start.
        """
        executable = await asyncio.to_thread(find_etcd, self._binary)
        if reason := disk_unwritable_reason(self._directory.parent):
            raise LogUnavailable(f"embedded etcd cannot run in {self._directory}; {reason}")
        self._directory.mkdir(parents=True, exist_ok=True, mode=0o700)
        try:
            tls_dir, member = self._directory / "tls", self._member
            self._tls = (
                member.membership.issue_certificate(member.address, tls_dir) if member else create_certificates(tls_dir)
            )
        except OSError as error:
            raise LogRequestRejected(f"failed to create certificates for embedded etcd: {error}") from error
        self._environment = await asyncio.to_thread(
            _build_environment, executable, is_cluster_member=member is not None
        )
        if member is not None:
            _log.info("waiting for etcd quorum", extra={"member": member.address})
        for attempt in range(1, START_ATTEMPTS + 1):
            self._client_port, self._peer_port = _find_free_ports()
            try:
                await self._wait_until_healthy(await self._launch(executable))
                break
            except LogUnavailable:
                await self.close()
                # Another process may have taken a port between our check and etcd's start.
                if attempt == START_ATTEMPTS:
                    raise
            except BaseException:
                await self.close()
                raise
        self._supervisor = spawn(restart_on_failure(lambda: self._supervise(executable)), on_failure=None)
        if member is not None and not member.membership.address:
            # Clear the token, so that the member does not bootstrap a second cluster if its data is lost.
            replace(member.membership, founding_token="", address=member.address).write(self._directory)
        _log.info(
            "no etcd endpoints configured; started embedded etcd at 127.0.0.1:%d, data in %s",
            self._client_port,
            self._directory,
        )

    async def close(self) -> None:
        """Stop etcd and wait for it to exit."""
        if self._supervisor is not None:
            self._supervisor.cancel()
            with suppress(asyncio.CancelledError):
                await self._supervisor
            self._supervisor = None
        process, self._process = self._process, None
        if process is None or process.returncode is not None:
            return
        with suppress(ProcessLookupError):
            process.terminate()
        try:
            await asyncio.wait_for(process.wait(), STOP_TIMEOUT_S)
        except TimeoutError:
            with suppress(ProcessLookupError):
                process.kill()
            await process.wait()

    async def _supervise(self, executable: str) -> None:
        backoff = RetryBackoff(INITIAL_RESTART_DELAY_S, MAX_RESTART_DELAY_S)
        while True:
            started_s = time.monotonic()
            process = self._process
            if process is not None:
                exit_code = await process.wait()
                self._process = None
                _log.warning("embedded etcd exited with status %d: %s", exit_code, self._last_output())
            if time.monotonic() - started_s > STABLE_AFTER_S:
                backoff.reset()
            await asyncio.sleep(backoff.next_s())
            try:
                await self._launch(executable)
            except OSError as error:
                _log.warning("failed to start embedded etcd: %s", error)
            else:
                _log.info("restarted embedded etcd")

    async def _launch(self, executable: str) -> asyncio.subprocess.Process:
        if self._output_path.exists() and self._output_path.stat().st_size > MAX_OUTPUT_BYTES:
            self._output_path.replace(self._output_path.with_suffix(".log.1"))
        # Use a file rather than a pipe, so that etcd never blocks on its output.
        with self._output_path.open("ab") as output:
            self._process = await asyncio.create_subprocess_exec(
                sys.executable,
                "-I",
                die_with_parent.__file__,
                str(os.getpid()),
                *self._build_command(executable),
                stdin=asyncio.subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                env=self._environment,
            )
        return self._process

    def _build_command(self, executable: str) -> list[str]:
        client_url = f"https://127.0.0.1:{self._client_port}"
        peer_url = f"https://127.0.0.1:{self._peer_port}"
        tls_dir = self._directory / "tls"
        single_member_flags = [
            "--name=embedded",
            f"--listen-peer-urls={peer_url}",
            f"--initial-advertise-peer-urls={peer_url}",
            f"--initial-cluster=embedded={peer_url}",
        ]
        return [
            executable,
            *(self._member.flags() if self._member else single_member_flags),
            f"--data-dir={self._directory / 'data'}",
            f"--listen-client-urls={client_url}",
            f"--advertise-client-urls={client_url}",
            f"--cert-file={tls_dir / 'cert.pem'}",
            f"--key-file={tls_dir / 'key.pem'}",
            f"--trusted-ca-file={tls_dir / 'ca.pem'}",
            "--client-cert-auth",
            f"--peer-cert-file={tls_dir / 'cert.pem'}",
            f"--peer-key-file={tls_dir / 'key.pem'}",
            f"--peer-trusted-ca-file={tls_dir / 'ca.pem'}",
            "--peer-client-cert-auth",
            f"--snapshot-count={SNAPSHOT_COUNT}",
            f"--max-wals={RETAINED_FILES}",
            f"--max-snapshots={RETAINED_FILES}",
            "--auto-compaction-mode=revision",
            f"--auto-compaction-retention={RETAINED_REVISIONS}",
            f"--quota-backend-bytes={QUOTA_BYTES}",
            "--logger=zap",
            "--log-level=warn",
        ]

    async def _wait_until_healthy(self, process: asyncio.subprocess.Process) -> None:
        health_task = asyncio.create_task(self._poll_health())
        exit_task = asyncio.create_task(process.wait())
        timeout_s = MEMBER_START_TIMEOUT_S if self._member else START_TIMEOUT_S
        try:
            await asyncio.wait({health_task, exit_task}, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
            if not health_task.done():
                raise LogUnavailable(
                    f"embedded etcd {'exited' if exit_task.done() else 'did not start'}; last output: "
                    f"{self._last_output()}"
                )
            health_task.result()
        finally:
            for task in (health_task, exit_task):
                task.cancel()
            await asyncio.gather(health_task, exit_task, return_exceptions=True)

    async def _poll_health(self) -> None:
        while True:
            with suppress(EtcdError):
                # The version is checked when the log is opened.
                async with Etcd(replace(self.access, accept_lossy_versions=True)) as etcd:
                    if (await etcd.status()).leader:
                        return
            await asyncio.sleep(HEALTH_CHECK_INTERVAL_S)

    def _last_output(self) -> str:
        try:
            with self._output_path.open(errors="replace") as output:
                lines = deque(output, maxlen=OUTPUT_TAIL_LINES)
        except OSError as error:
            return f"unavailable ({error})"
        return " | ".join(line.strip() for line in lines) or "none"


def _build_environment(executable: str, is_cluster_member: bool) -> dict[str, str]:
    """Returns etcd's environment, with the options that etcd 3.6 renamed. Blocks while it detects the version."""
    prefix = "ETCD" if detect_etcd_version(executable) >= (3, 6) else "ETCD_EXPERIMENTAL"
    options = {f"{prefix}_COMPACTION_BATCH_LIMIT": str(COMPACTION_BATCH_LIMIT)}
    if is_cluster_member:
        # A peer's source address may differ from its advertised address, so skip the SAN check.
        options |= {"NO_PROXY": "*", f"{prefix}_PEER_SKIP_CLIENT_SAN_VERIFICATION": "true"}
    return etcd_environment() | options


def _find_free_ports() -> tuple[int, int]:
    with socket.socket() as first_socket, socket.socket() as second_socket:
        for probe in (first_socket, second_socket):
            probe.bind(("127.0.0.1", 0))
        return first_socket.getsockname()[1], second_socket.getsockname()[1]


def create_certificates(directory: Path) -> TlsFiles:
    """Creates a throwaway CA and a certificate for both client and server use, replacing any existing files.

    Only users who can read `directory` can connect to etcd. The certificates do not expire, because a controller can
    run for years. Raises `OSError`.
    """
    return Membership.for_new_cluster().issue_certificate("127.0.0.1:0", directory)
