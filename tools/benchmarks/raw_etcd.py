"""Plain etcd processes as a baseline, and writes to them."""

import asyncio
import time
from collections.abc import Sequence
from pathlib import Path

from controller.eventlog.etcd.access import EtcdAccess
from controller.eventlog.etcd.client import Etcd
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.processes import find_program

#: Maximum time for a mirror in seconds.
MIRROR_TIMEOUT_S = 60.0


class BareEtcds:
    """Plain etcd processes with fsync, started as in a federation. Use it as a context manager."""

    def __init__(self, directory: Path, names: Sequence[str]) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        self._etcds = LocalFederation(directory, [DomainPlan(name) for name in names])
        for name in names:
            self._etcds.start_etcd(name)

    def __enter__(self) -> BareEtcds:
        return self

    def __exit__(self, *_: object) -> None:
        self._etcds.stop()

    def endpoint(self, name: str) -> str:
        """Returns one etcd's address."""
        return self._etcds.etcd_endpoint(name)


async def put_rate(endpoint: str, values: Sequence[bytes], in_flight: int) -> float:
    """Returns the rate of concurrent puts to distinct keys, per second."""
    async with Etcd(EtcdAccess([endpoint])) as etcd:
        numbered = iter(enumerate(values))

        async def put_some() -> None:
            for number, value in numbered:
                await etcd.put(_key("put", number), value)

        began_s = time.perf_counter()
        await asyncio.gather(*(put_some() for _ in range(in_flight)))
        return len(values) / (time.perf_counter() - began_s)


async def fill(endpoint: str, values: Sequence[bytes]) -> None:
    """Writes the values for a mirror."""
    async with Etcd(EtcdAccess([endpoint])) as etcd:
        numbered = iter(enumerate(values))

        async def put_some() -> None:
            for number, value in numbered:
                await etcd.put(_key("mirrored", number), value)

        await asyncio.gather(*(put_some() for _ in range(64)))


async def mirror_rate(source: str, target: str, count: int, target_prefix: str) -> float:
    """Returns keys per second that `etcdctl make-mirror` copies. `fill` must have written `count` of them."""
    last = f"{target_prefix}/".encode() + _key("mirrored", count - 1)[len(b"mirrored/") :]
    command = [
        find_program("etcdctl"),
        f"--endpoints={source}",
        "make-mirror",
        "--prefix=mirrored/",
        f"--dest-prefix={target_prefix}/",
        target,
    ]
    async with Etcd(EtcdAccess([target])) as etcd:
        began_s = time.perf_counter()
        mirror = await asyncio.create_subprocess_exec(
            *command, stdout=asyncio.subprocess.DEVNULL, stderr=asyncio.subprocess.DEVNULL
        )
        try:
            while not (await etcd.range(last)).kvs:
                if time.perf_counter() - began_s > MIRROR_TIMEOUT_S or mirror.returncode is not None:
                    raise TimeoutError(f"make-mirror did not copy {count} keys")
                await asyncio.sleep(0.01)
            return count / (time.perf_counter() - began_s)
        finally:
            mirror.terminate()
            await mirror.wait()


def _key(prefix: str, number: int) -> bytes:
    return f"{prefix}/{number:08d}".encode()
