#!/bin/sh
# Registers the region with the root controller. This runs on every start and is idempotent.
set -eu
admin=$(mktemp --directory)
souverix-controller issue-user compose --config /etc/souverix/global.toml --out "$admin"

# Retry, because a new root controller reports healthy shortly before it accepts writes.
for _ in $(seq 30); do
    souverixctl --server global:7400 --server-name global.fleet.example --tls "$admin" \
        federation register-child region-a --level regional \
        --public-key "$(cat /etc/souverix/region-a.pub)" --ca-cert /etc/souverix/region-a-ca.pem && exit
    sleep 1
done
exit 1
