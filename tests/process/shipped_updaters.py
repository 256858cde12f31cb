"""Runs the shipped updaters as another user or in another machine, and builds packages for them."""

import shlex
import shutil

from souverix.node.updates.declaration import BUILTIN_UPDATERS_DIR
from tests.process.updated_nodes import AgentSite

#: Installs version 1.0 of `app` and of the package that it needs, and offers only the later ones.
PACKAGES = r"""
mkdir /repository /build /build/DEBIAN && cd /repository
for version in 1.0 2.0 3.0; do
    for name in app-common app; do
        printf 'Package: %s\nVersion: %s\nArchitecture: all\nMaintainer: Nobody\nDescription: test\n' \
            $name $version > /build/DEBIAN/control
        [ $name != app ] || echo "Depends: app-common (= $version)" >> /build/DEBIAN/control
        dpkg-deb --build /build .
    done
done
dpkg --install ./*_1.0_* && rm -r ./*_1.0_* /etc/apt/sources.list*
dpkg-scanpackages --multiversion . > Packages
echo 'deb [trusted=yes] file:/repository ./' > /etc/apt/sources.list
"""


def wrap_updater(site: AgentSite, name: str, *command: str) -> str:
    """Returns a program that calls a shipped updater through a command."""
    copies = shutil.copytree(BUILTIN_UPDATERS_DIR, site.federation.directory / f"{site.domain}-updaters")
    program = copies / "behind"
    program.write_text(f'#!/bin/sh\nexec {shlex.join([*command, str(copies / name)])} "$1"\n')
    program.chmod(0o755)
    return str(program)
