"""The shell environment in which users run the README's commands."""

import contextlib
import fcntl
import shlex
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import IO

import click
import tomlkit

from tools.demo.federation import COLLEAGUE, ROOT, Demo
from tools.demo.sample_data import VIEWER
from tools.lab.processes import TOOLS

PROJECT = Path(__file__).resolve().parents[2]

#: Users source this file. Its name is fixed, so that the README's commands work as printed.
ENV_FILE = "build/demo.env"


@contextlib.contextmanager
def locked_env_file() -> Iterator[IO[str]]:
    """Opens `ENV_FILE`, and deletes it when the block ends. Raises `ClickException` if another demo holds it."""
    path = PROJECT / ENV_FILE
    path.parent.mkdir(exist_ok=True)
    with path.open("a") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise click.ClickException("a demo is already running in this clone; stop it first") from None
        file.truncate(0)
        try:
            yield file
        finally:
            path.unlink()


def write_contexts(demo: Demo) -> Path:
    """Writes the CLI contexts, one per domain and one for each other user. Returns the file's path."""
    federation = demo.federation
    contexts = {plan.domain: federation.context(plan.domain) for plan in federation.plans}
    contexts |= {user: federation.context(ROOT, user) for user in (VIEWER, COLLEAGUE)}
    tables = {name: {"server": context.server, "tls": context.tls} for name, context in contexts.items()}
    path = federation.directory / "contexts.toml"
    path.write_text(tomlkit.dumps({"default": ROOT, "contexts": tables}))
    return path


def env_script(demo: Demo, contexts: Path, fault_socket: Path) -> str:
    """Returns the content of `ENV_FILE`, given the CLI's context file and the socket for the `demo` command."""
    root = demo.federation.context(ROOT)
    programs = shlex.quote(f"{Path(sys.executable).parent}:{TOOLS / 'bin'}")
    client = shlex.join([sys.executable, "-P", "-m", "tools.demo.fault_client", str(fault_socket)])
    return (
        "unset SOUVERIX_SERVER SOUVERIX_CONTEXT SOUVERIX_TLS\n"
        f"export SOUVERIX_CONTEXTS={shlex.quote(str(contexts))}\n"
        f'export PATH={programs}:"$PATH"\n'
        f"export ADDR={root.server}\n"
        f"export CERTS={shlex.quote(root.tls)}\n"
        f"export SERVER_NAME={demo.federation.certificates.server_name(ROOT)}\n"
        f"STICK={shlex.quote(str(demo.stick))}\n"
        f"ADVISORIES={shlex.quote(str(demo.advisories))}\n"
        f'demo() {{ {client} "$@"; }}\n'
    )
