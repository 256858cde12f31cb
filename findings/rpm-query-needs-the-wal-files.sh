#!/bin/sh
# rpm 4.20.1: after root runs a SELECT on rpmdb.sqlite, rpm tells other users that installed packages are not installed.
#
# One would guess: a query changes nothing, and the empty rpmdb.sqlite-wal is a leftover. But rpm keeps that file and
# rpmdb.sqlite-shm for users who cannot create them, and an ordinary SQLite connection removes both when it closes.
# Any rpm query by root restores them, so the administrator who investigates sees no problem.
#
# Why it matters: an inventory agent that reads the database breaks unprivileged monitoring. Open it read-only.
# This script needs root.
set -eu
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
cd "$scratch"
umask 022
chmod 755 .
micromamba create --quiet --yes --always-copy --prefix "$scratch/tools" --channel conda-forge rpm-tools=4.20.1
export PATH="$scratch/tools/bin:$PATH" HOME="$scratch"
printf '%s\n' 'Name: oak' 'Version: 1' 'Release: 1' 'Summary: Test' 'License: MIT' %description %files > oak.spec
rpmbuild -bb --quiet --target noarch --define "_tmppath $scratch" oak.spec > /dev/null
rpm --dbpath "$scratch/db" --install --justdb rpmbuild/RPMS/noarch/oak-1-1.noarch.rpm

query_as_nobody() {
    setpriv --reuid 65534 --regid 65534 --clear-groups rpm --dbpath "$scratch/db" -q oak 2> /dev/null || true
}
{
    rpm --version
    echo "at first: $(query_as_nobody)"
    python3 -c 'import sqlite3; db = sqlite3.connect("db/rpmdb.sqlite"); db.executescript("SELECT 1 FROM Packages"); db.close()'
    echo "after the SELECT: $(query_as_nobody)"
    echo "as root: $(rpm --dbpath "$scratch/db" -q oak)"
    echo "afterwards: $(query_as_nobody)"
} > seen
cat seen
diff - seen <<'SEEN'
RPM version 4.20.1
at first: oak-1-1.noarch
after the SELECT: package oak is not installed
as root: oak-1-1.noarch
afterwards: oak-1-1.noarch
SEEN
