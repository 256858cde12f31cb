#!/bin/sh
# Renews a user certificate if renewal is due. Usage: eval "$(souverixctl config env)"; renew.sh
set -eu
: "${ADDR:?}" "${CERTS:?}" "${SERVER_NAME:?}"

# Work on the same file system, so that the final rename is atomic.
umask 077
work=$(mktemp -d "$CERTS/renew.XXXXXX")
trap 'rm -r "$work"' EXIT

openssl genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-256 -out "$work/identity.pem"
openssl req -new -key "$work/identity.pem" -subj /CN=ignored -outform DER -out "$work/request"
printf 'souverix certificate renewal 1\0\0' | cat - "$work/request" |
    openssl dgst -sha256 -sign "$CERTS/identity.pem" -out "$work/signature"
request=$(openssl base64 -A -in "$work/request")
signature=$(openssl base64 -A -in "$work/signature")

if ! grpcurl -servername "$SERVER_NAME" -cacert "$CERTS/roots.pem" \
    -cert "$CERTS/identity.pem" -key "$CERTS/identity.pem" \
    -d "{\"request\": \"$request\", \"signature\": \"$signature\"}" \
    "$ADDR" souverix.v1.EnrollmentService/RenewUserCertificate > "$work/reply" 2> "$work/error"; then
    if grep -q RENEWAL_TOO_EARLY "$work/error"; then
        echo "renewal is not due yet"
        exit 0
    fi
    cat "$work/error" >&2
    exit 1
fi

# The only long strings in the reply are the base64 certificates.
certificates=$(grep -Eo '[A-Za-z0-9+/=]{100,}' "$work/reply")
for certificate in $certificates; do
    echo "$certificate" | openssl base64 -d -A | openssl x509 -inform DER >> "$work/identity.pem"
done
mv "$work/identity.pem" "$CERTS/identity.pem"
openssl x509 -in "$CERTS/identity.pem" -noout -enddate
