"""Runs uv for the current virtual environment: `.venv/bin/python tools/run_uv.py pip list`.

The first call installs the version of uv that the lock file names. uv ignores pip's configuration, so this script
passes pip's index settings on, unless uv's own environment variables are set. It needs nothing but pip.
"""

import ast
import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Mapping
from pathlib import Path

LOCK_FILE = Path(__file__).resolve().parent.parent / "requirements.lock"
UV = Path(sys.executable).with_name("uv")
PIP = (sys.executable, "-P", "-m", "pip", "--disable-pip-version-check")

#: pip's options, and the environment variables that have the same effect on uv.
UV_VARIABLES = {
    "index-url": "UV_INDEX_URL",
    "extra-index-url": "UV_EXTRA_INDEX_URL",
    "trusted-host": "UV_INSECURE_HOST",
    "cert": "SSL_CERT_FILE",
    "client-cert": "SSL_CLIENT_CERT",
    "proxy": "ALL_PROXY",
}

#: The sections of pip's configuration that apply to `pip install`, from lowest to highest precedence.
PIP_SECTIONS = ("global", "install", ":env:")


def uv_environment(pip_config: str, environment: Mapping[str, str]) -> dict[str, str]:
    """Returns `environment` with pip's settings added. `pip_config` is the output of `pip config list`."""
    options = dict(line.split("=", 1) for line in pip_config.splitlines())
    # Like pip, trust the system's CAs, and look in every index. The hashes in the lock file prevent substitution.
    defaults = {"UV_SYSTEM_CERTS": "true", "UV_INDEX_STRATEGY": "unsafe-first-match"}
    for section in PIP_SECTIONS:
        for option, variable in UV_VARIABLES.items():
            if value := options.get(f"{section}.{option}"):
                defaults[variable] = ast.literal_eval(value).strip().replace("\n", " ")
    return {**defaults, **environment, "VIRTUAL_ENV": sys.prefix}


def install_uv(environment: Mapping[str, str]) -> None:
    """Installs the locked version of uv. Exits if that fails."""
    (requirement,) = re.findall(r"^uv==.*(?:\n +--hash.*)+", LOCK_FILE.read_text(), re.MULTILINE)
    # A user who already has uv may have configured an index only there.
    installer = ("uv", "pip") if shutil.which("uv") else PIP
    with tempfile.NamedTemporaryFile("w", suffix=".txt") as file:
        print(requirement, file=file, flush=True)
        if subprocess.call([*installer, "install", "--quiet", "-r", file.name], env=environment):
            sys.exit("error: uv could not be installed; check the package index in `pip config list`")


def main() -> int:
    """Runs uv with this script's arguments, and returns its exit code."""
    pip_config = subprocess.check_output([*PIP, "config", "list"], text=True)
    environment = uv_environment(pip_config, os.environ)
    if not UV.exists():
        install_uv(environment)
    return subprocess.call([UV, *sys.argv[1:]], env=environment)


if __name__ == "__main__":
    sys.exit(main())
