#!/bin/sh
# Pings a node and watches the result. Usage: ping.sh ADDRESS TLS_DIR NODE
set -eu
address=$1 tls=$2 node=$3

call() {
    grpcurl -cacert "$tls/roots.pem" -cert "$tls/identity.pem" -key "$tls/identity.pem" \
        -d "$2" "$address" "souverix.v1.CommandService/$1"
}

issued=$(call IssueCommand '{"targets": {"nodes": ["'"$node"'"]}, "action": {"ping": {}}}')
name=$(printf '%s\n' "$issued" | grep -m 1 -o '"commands/[^"]*"')

# The stream ends when the command has finished on every target.
call WatchDeliveries "{\"name\": $name}"
