"""The console does not import the command line at startup."""

import subprocess
import sys


def test_console_starts_without_importing_cli_commands() -> None:
    code = "import sys, souverix.console.routes; sys.exit('souverix.cli.verbs' in sys.modules)"
    subprocess.run([sys.executable, "-c", code], check=True)
