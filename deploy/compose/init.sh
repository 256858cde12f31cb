#!/bin/sh
# Creates the federation, and the certificates for its administrator and console. Runs at every `docker compose up`.
set -eu
umask 077
keys=/var/lib/souverix-offline/keys
console=/var/lib/souverix-console

if [ ! -e global.toml ]; then
    # An interrupted `init` leaves root keys that were never used.
    [ ! -e global/unfinished ] || rm -rf $keys
    # Discard the administrator's join token, because `issue-user` replaces it.
    souverix-controller init global --trust-domain fleet.example --host global --admin admin \
        --config-dir . --backup-dir backups --offline-dir $keys --no-start > /dev/null
fi

# The console needs the listener that accepts its users' tokens.
grep --quiet ^user_address global.toml || sed --in-place '/^\[listen\]/a user_address = "0.0.0.0:7446"' global.toml

# Always issue a new certificate, because a user certificate expires if it is unused for a week.
rm -rf "$SOUVERIX_TLS"
souverix-controller issue-user admin --config global.toml --out "$SOUVERIX_TLS" > /dev/null
cp "$SOUVERIX_TLS/roots.pem" $console

# The console's certificate is self-signed, so browsers show a warning.
if ! openssl x509 -in $console/console.crt -checkend 0 > /dev/null 2>&1; then
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc -days 365 -subj /CN=localhost \
        -addext subjectAltName=DNS:localhost,IP:127.0.0.1 -keyout $console/console.key -out $console/console.crt
fi
cp $console/console.crt "$SSL_CERT_FILE"
