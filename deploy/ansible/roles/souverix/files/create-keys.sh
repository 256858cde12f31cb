#!/bin/sh
# Creates a controller's keys in a new directory, DOMAIN. The role copies its top-level files and ca/ to the hosts.
#   create-keys.sh DOMAIN TRUST_DOMAIN [PARENT_CA]
# If the PARENT_CA directory is omitted, the controller becomes the root of a new federation named TRUST_DOMAIN.
set -eu
umask 077
domain=$1 trust_domain=$2 parent_ca=${3:-}
if [ -e "$domain" ]; then
    echo "$domain already exists" >&2
    exit 1
fi

# Work in a temporary directory and rename it at the end, so that an interrupted run can be repeated.
new=$(mktemp -d "$domain.XXXXXX")
trap 'rm -rf "$new"' EXIT
mkdir "$new/offline" "$new/public"
souverix-controller keygen --out "$new/signing-key.pem" > "$new/public/signing-key"
souverixctl backup new-key "$new/offline/backup-key.txt" > "$new/public/backup-key"

if [ -n "$parent_ca" ]; then
    # The generation lets this CA replace an earlier CA of the domain.
    souverixctl pki issue-ca "$domain" --ca-dir "$parent_ca" --generation "$(date +%s)" --out "$new/ca"
else
    passphrase=$domain.passphrase
    openssl rand -base64 24 > "$passphrase"
    souverixctl pki init --trust-domain "$trust_domain" --domain "$domain" --passphrase-file "$passphrase" --out "$new/offline"
    souverixctl pki issue-ca "$domain" --ca-dir "$new/offline" --passphrase-file "$passphrase" --out "$new/ca"
    souverix-controller keygen --out "$new/root-key.pem"
    souverix-controller genesis --root-key "$new/root-key.pem" --key "$new/signing-key.pem" \
        --controller "$domain-control" --domain "$domain" --out "$new/genesis.bin" > "$new/public/root-key"
    openssl pkey -in "$new/root-key.pem" -aes256 -passout "file:$passphrase" -out "$new/offline/root-key.pem"
    rm "$new/root-key.pem"
    cp "$new/genesis.bin" "$new/offline/last-genesis.bin"
fi
mv "$new" "$domain"
