#!/bin/sh
# Installs a child controller in its volume, unless it has already joined: join.sh DOMAIN PARENT
set -eu
domain=$1 parent=$2

if [ ! -e "$domain.toml" ] && [ ! -e join.token ]; then
    # A new controller reports healthy before it has its role bindings and a link to its parent.
    timeout 120 sh -c "until souverixctl get nodes --domain $parent --current; do sleep 1; done"
    souverixctl apply -f /federation --yes
    souverixctl create token "$parent" --child "$domain" --valid-for 30d --out join.token
fi

# The token is kept until `join` succeeds, because an interrupted join can resume only with the same token.
if [ -e join.token ]; then
    souverix-controller join --host "$domain" --token-file join.token --config-dir . --backup-dir backups --no-start
    rm join.token
fi
