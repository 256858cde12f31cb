"""Builds a sample component's releases as tar files. Consecutive releases differ in a few bytes."""

import io
import json
import random
import tarfile


def tar_of(content: bytes, form: int = tarfile.PAX_FORMAT, name: str = "program") -> bytes:
    """Returns an uncompressed tar file with one member."""
    archive, member = io.BytesIO(), tarfile.TarInfo(name)
    member.size = len(content)
    with tarfile.open(fileobj=archive, mode="w", format=form) as file:
        file.addfile(member, io.BytesIO(content))
    return archive.getvalue()


def release(number: int, size_bytes: int = 1024 * 1024) -> bytes:
    """Returns a release with incompressible content, so that only a delta can reduce its size."""
    return tar_of(random.Random(number).randbytes(9000) + random.Random(0).randbytes(size_bytes))


def application(name: str, version: str, updater: str = "files", **variables: str) -> bytes:
    """Returns a release that a policy can add. It records its starts and stops in `calls`, next to its directory."""
    for variable, word in (("RESTART", "start"), ("STOP", "stop")):
        variables[variable] = f"echo {word} {name} {version} >> ../calls"
    lines = [f'component = "{name}"', f'updater = "{updater}"', "[environment]"]
    lines += [f"{variable} = {json.dumps(value)}" for variable, value in variables.items()]
    return tar_of("\n".join(lines).encode(), name="souverix.toml")
