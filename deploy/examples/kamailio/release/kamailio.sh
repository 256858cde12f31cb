#!/bin/sh
# Runs Kamailio with the libraries and modules of this release, and logs to standard error.
release=$(dirname "$(readlink -f "$0")")
libraries=$release/usr/lib/$(uname -m)-linux-gnu/kamailio
LD_LIBRARY_PATH=$libraries exec "$release/usr/sbin/kamailio" -L "$libraries/modules" -E "$@"
