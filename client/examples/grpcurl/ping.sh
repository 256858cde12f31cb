#!/bin/sh
# Pings a node and watches the result. Usage: eval "$(souverixctl config env)"; ping.sh NODE
set -eu
: "${ADDR:?}" "${CERTS:?}" "${SERVER_NAME:?}"
node=${1:?usage: ping.sh NODE}

call() {
    grpcurl -servername "$SERVER_NAME" -cacert "$CERTS/roots.pem" \
        -cert "$CERTS/identity.pem" -key "$CERTS/identity.pem" -d "$2" "$ADDR" "souverix.v1.CommandService/$1"
}

issued=$(call IssueCommand '{"targets": {"nodes": ["'"$node"'"]}, "action": {"ping": {}}}')
name=$(printf '%s\n' "$issued" | grep -m 1 -o '"commands/[^"]*"')

# The stream ends when the command has finished on every target.
call WatchDeliveries "{\"name\": $name}"
