"""Runs a local etcd process for a controller without configured etcd endpoints.

This module starts, checks, restarts and stops etcd. etcd listens only on loopback and only with TLS, and it dies with
the controller. As a member of the replicas' cluster (`membership.py`), it also listens for the other members.

etcd must write snapshots often: it keeps all requests since the last one in memory, and ours may have 1 MiB each. Old
revisions, most of them of the log's head, are compacted by their number.
"""

from __future__ import annotations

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
from controller.eventlog.disk import refusal_at
from controller.eventlog.errors import LogRefused, LogUnavailable
from controller.eventlog.etcd.access import Access, TlsFiles
from controller.eventlog.etcd.client import Etcd
from controller.eventlog.etcd.connection import RetryBackoff
from controller.eventlog.etcd.errors import EtcdError
from controller.eventlog.etcd.program import etcd_environment, find_etcd, release_series
from controller.eventlog.membership import ClusterMember, Membership
from souverix.tasks import restart_on_failure, spawn

START_TIMEOUT_S = 30.0
"""Time limit for etcd to become healthy. After a crash, it needs seconds to replay a large log."""
MEMBER_START_TIMEOUT_S = 200.0
"""The same for a member of a cluster, which waits for the majority, and may have to receive the whole store."""
START_ATTEMPTS = 3
"""Number of attempts to start, each with other ports."""
HEALTH_PAUSE_S = 0.05
"""Pause between two health checks."""
STOP_TIMEOUT_S = 5.0
"""Time limit for a normal stop. Then etcd is killed, which it survives as well."""
RESTART_PAUSE_S = 0.1
MAX_RESTART_PAUSE_S = 10.0
"""Pauses before restarts double up to this, so that a broken disk does not cause a busy loop."""
STABLE_AFTER_S = 30.0
"""If etcd ran for this long before it died, the pauses start again with the shortest one."""
SNAPSHOT_COUNT = 2_000
"""Requests between two snapshots. etcd keeps these and 5,000 more in memory."""
RETAINED_FILES = 2
"""Number of old write-ahead log files (64 MB each) and snapshots that etcd keeps beside those in use. A restart after a
crash reads only those in use. Members that lag behind get a snapshot.
"""
RETAINED_REVISIONS = 10_000
"""Number of revisions that a watch may lag behind before it must read pages instead."""
QUOTA_BYTES = 8 * 1024**3
"""File size at which etcd refuses writes: the largest that etcd recommends."""
OUTPUT_BYTES = 4 * 1024 * 1024
"""If etcd's output file is larger than this, a start begins a new file and keeps one old one."""
OUTPUT_TAIL_LINES = 5
"""Number of lines of etcd's output that an error quotes."""

_log = logging.getLogger(__name__)


class EmbeddedEtcd:
    """A supervised local etcd with its data in `directory`."""

    def __init__(self, binary: str, directory: Path, member: ClusterMember | None = None) -> None:
        self._binary = binary
        self._member = member
        self._member_environment: dict[str, str] = {}
        self._directory = directory
        self._output_path = directory / "etcd.log"
        self._tls: TlsFiles | None = None
        self._client_port = 0
        self._peer_port = 0
        self._process: asyncio.subprocess.Process | None = None
        self._supervisor: asyncio.Task[None] | None = None

    @property
    def pid(self) -> int | None:
        """The process id; None while etcd is not running."""
        return self._process.pid if self._process is not None else None

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    @property
    def access(self) -> Access:
        """How to reach etcd. The endpoint stays the same when etcd restarts."""
        return Access(endpoints=(f"127.0.0.1:{self._client_port}",), tls=self._tls)

    async def start(self) -> None:
        """Start etcd and wait until it is healthy.

        Call this in the main thread: the kernel treats the end of the starting thread as the end of the parent. Raises
        LogRefused if the program is missing or unsupported, LogUnavailable if it does not start.
        """
        program = await asyncio.to_thread(find_etcd, self._binary)
        if refusal := refusal_at(self._directory.parent):
            raise LogUnavailable(f"embedded etcd cannot run in {self._directory}; {refusal}")
        self._directory.mkdir(parents=True, exist_ok=True, mode=0o700)
        try:
            tls, member = self._directory / "tls", self._member
            self._tls = (
                member.membership.issue(member.address, tls) if member else make_certificates(tls)
            )
        except OSError as error:
            raise LogRefused(f"failed to create certificates for embedded etcd: {error}") from error
        if member is not None:
            self._member_environment = await asyncio.to_thread(_member_environment, program)
            _log.info("waiting for a majority of etcd's members", extra={"member": member.address})
        for attempt in range(1, START_ATTEMPTS + 1):
            self._client_port, self._peer_port = _free_ports()
            try:
                await self._until_healthy(await self._launch(program))
                break
            except LogUnavailable:
                await self.close()
                # Another process may have taken a port between our check and etcd's start.
                if attempt == START_ATTEMPTS:
                    raise
            except BaseException:
                await self.close()
                raise
        self._supervisor = spawn(
            restart_on_failure(lambda: self._supervise(program)), on_failure=None
        )
        if member is not None and member.membership.founding_token:
            # If the data is lost, the member must not found the cluster a second time.
            replace(member.membership, founding_token="").write(self._directory)
        _log.info(
            "no etcd endpoints configured; started embedded etcd at 127.0.0.1:%d, data in %s",
            self._client_port,
            self._directory,
        )

    async def close(self) -> None:
        """Stop etcd and wait until it has ended."""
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

    async def _supervise(self, program: str) -> None:
        backoff = RetryBackoff(RESTART_PAUSE_S, MAX_RESTART_PAUSE_S)
        while True:
            started_s = time.monotonic()
            process = self._process
            if process is not None:
                status = await process.wait()
                self._process = None
                _log.warning("embedded etcd exited with status %d: %s", status, self._last_output())
            if time.monotonic() - started_s > STABLE_AFTER_S:
                backoff.reset()
            await asyncio.sleep(backoff.next_s())
            try:
                await self._launch(program)
            except OSError as error:
                _log.warning("failed to start embedded etcd: %s", error)
            else:
                _log.info("restarted embedded etcd")

    async def _launch(self, program: str) -> asyncio.subprocess.Process:
        if self._output_path.exists() and self._output_path.stat().st_size > OUTPUT_BYTES:
            self._output_path.replace(self._output_path.with_suffix(".log.1"))
        # Use a file, not a pipe: etcd must not wait for us to read.
        with self._output_path.open("ab") as output:
            self._process = await asyncio.create_subprocess_exec(
                sys.executable,
                "-I",
                die_with_parent.__file__,
                str(os.getpid()),
                *self._command(program),
                stdin=asyncio.subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                env=etcd_environment() | self._member_environment,
            )
        return self._process

    def _command(self, program: str) -> list[str]:
        client = f"https://127.0.0.1:{self._client_port}"
        peer = f"https://127.0.0.1:{self._peer_port}"
        tls = self._directory / "tls"
        alone = [
            "--name=embedded",
            f"--listen-peer-urls={peer}",
            f"--initial-advertise-peer-urls={peer}",
            f"--initial-cluster=embedded={peer}",
        ]
        return [
            program,
            *(self._member.flags() if self._member else alone),
            f"--data-dir={self._directory / 'data'}",
            f"--listen-client-urls={client}",
            f"--advertise-client-urls={client}",
            f"--cert-file={tls / 'cert.pem'}",
            f"--key-file={tls / 'key.pem'}",
            f"--trusted-ca-file={tls / 'ca.pem'}",
            "--client-cert-auth",
            f"--peer-cert-file={tls / 'cert.pem'}",
            f"--peer-key-file={tls / 'key.pem'}",
            f"--peer-trusted-ca-file={tls / 'ca.pem'}",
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

    async def _until_healthy(self, process: asyncio.subprocess.Process) -> None:
        healthy = asyncio.create_task(self._poll_health())
        ended = asyncio.create_task(process.wait())
        timeout_s = MEMBER_START_TIMEOUT_S if self._member else START_TIMEOUT_S
        try:
            await asyncio.wait(
                {healthy, ended}, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED
            )
            if not healthy.done():
                raise LogUnavailable(
                    f"embedded etcd {'exited' if ended.done() else 'did not start'}; "
                    f"it says: {self._last_output()}"
                )
            healthy.result()
        finally:
            for task in (healthy, ended):
                task.cancel()
            await asyncio.gather(healthy, ended, return_exceptions=True)

    async def _poll_health(self) -> None:
        while True:
            with suppress(EtcdError):
                # The version is checked when the log is opened.
                async with Etcd(replace(self.access, accept_lossy_versions=True)) as etcd:
                    if (await etcd.status()).leader:
                        return
            await asyncio.sleep(HEALTH_PAUSE_S)

    def _last_output(self) -> str:
        try:
            with self._output_path.open(errors="replace") as output:
                lines = deque(output, maxlen=OUTPUT_TAIL_LINES)
        except OSError as error:
            return f"nothing ({error})"
        return " | ".join(line.strip() for line in lines) or "nothing"


def _member_environment(program: str) -> dict[str, str]:
    # A member may connect from another address than the one at which it is reached. etcd 3.6 renamed this option.
    prefix = "ETCD" if release_series(program) >= (3, 6) else "ETCD_EXPERIMENTAL"
    return {"NO_PROXY": "*", f"{prefix}_PEER_SKIP_CLIENT_SAN_VERIFICATION": "true"}


def _free_ports() -> tuple[int, int]:
    with socket.socket() as first, socket.socket() as second:
        for probe in (first, second):
            probe.bind(("127.0.0.1", 0))
        return first.getsockname()[1], second.getsockname()[1]


def make_certificates(directory: Path) -> TlsFiles:
    """Creates a CA, whose key is not stored, and one certificate for client and server. Replaces earlier files.

    Only users who can read `directory` can connect to etcd. The certificates do not expire, because a controller can
    run for years. Raises `OSError`.
    """
    return Membership.of_new_cluster().issue("127.0.0.1:0", directory)
