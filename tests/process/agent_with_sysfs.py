"""Runs the agent on a host whose /proc and /sys are under the directory in the last argument."""

import runpy
import sys
from functools import partial
from pathlib import Path
from unittest import mock

from souverix.node.host.linux_host import LinuxHost

if __name__ == "__main__":
    with mock.patch("souverix.node.process.LinuxHost", partial(LinuxHost, Path(sys.argv.pop()))):
        runpy.run_module("souverix.node.main", run_name="__main__")
