#!/bin/sh
# Generates the keys, certificates and configuration files for compose.yaml, with a separate volume for each service.
# The root keys are discarded. In production, store them offline instead: see docs/security/certificates.md.
set -eu
umask 077
cd /config

# The console gets its own TLS key, but none of the region's private keys.
separate_console() {
    mkdir -p console/operator
    cp region-a/operator/roots.pem console/operator
    cp region-a/console.toml region-a/console.crt console
    [ ! -e region-a/console.key ] || mv region-a/console.key console
    chown -R souverix: console
}

if [ -e region-a/console.toml ]; then
    echo "the configuration already exists"
    separate_console
    exit
fi
# Clean up after an interrupted run.
rm -rf global/* region-a/* etcd/* root root.key passphrase

# Create a root CA, and one CA per domain that renews the domain's controller certificates.
echo "only for this start" > passphrase
souverixctl pki init --trust-domain fleet.example --passphrase-file passphrase --out root
souverixctl pki issue-ca global --ca-dir root --passphrase-file passphrase --out global/ca
souverixctl pki issue-ca region-a --ca-dir global/ca --out region-a/ca
souverixctl pki issue controller global-control --ca-dir global/ca --out global/tls
souverixctl pki issue controller region-a-control --ca-dir region-a/ca --out region-a/tls-1
souverixctl pki issue controller region-a-control --ca-dir region-a/ca --out region-a/tls-2
souverixctl pki issue user operator --ca-dir region-a/ca --lifetime 365d --out region-a/operator

# etcd gets a dedicated CA, because any certificate from its CA has full access.
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc -days 3650 -subj /CN=etcd \
    -keyout etcd-ca.key -out etcd/ca.crt
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc -days 3650 -subj /CN=etcd \
    -CA etcd/ca.crt -CAkey etcd-ca.key -addext subjectAltName=DNS:etcd-1,DNS:etcd-2,DNS:etcd-3,IP:127.0.0.1 \
    -addext basicConstraints=critical,CA:FALSE -keyout etcd/tls.key -out etcd/tls.crt
# The console certificate is self-signed, so browsers will show a warning.
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc -days 365 -subj /CN=localhost \
    -addext subjectAltName=DNS:localhost,IP:127.0.0.1 -keyout region-a/console.key -out region-a/console.crt

# Create the signing keys and the federation's genesis record.
souverix-controller keygen --out root.key
souverix-controller keygen --out global/signing-key.pem
souverix-controller keygen --out region-a/signing-key.pem > global/region-a.pub
root_key=$(souverix-controller genesis --root-key root.key --key global/signing-key.pem \
    --controller global-control --domain global --out global/genesis.bin)
rm -r root root.key passphrase etcd-ca.key

cp region-a/ca/ca.pem global/region-a-ca.pem
cat > global/global.toml <<EOF
[controller]
id = "global-control"
domain = "global"
data_dir = "/var/lib/souverix/data"
[listen]
address = "0.0.0.0:7400"
health_address = "127.0.0.1:7402"
[log]
kind = "etcd"
[trust]
signing_key = "/etc/souverix/signing-key.pem"
root_public_key = "$root_key"
genesis = "/etc/souverix/genesis.bin"
certificate_authority = "/etc/souverix/ca/ca.pem"
[tls]
directory = "/etc/souverix/tls"
[ca]
directory = "/etc/souverix/ca"
[access]
admins = ["user:compose"]
EOF

for replica in 1 2; do
    cat > region-a/region-a-$replica.toml <<EOF
[controller]
id = "region-a-control"
domain = "region-a"
replica = "r$replica"
data_dir = "/var/lib/souverix/r$replica"
[listen]
address = "0.0.0.0:7400"
user_address = "0.0.0.0:7443"
enrollment_address = "0.0.0.0:7444"
health_address = "127.0.0.1:7402"
[log]
endpoints = ["etcd-1:2379", "etcd-2:2379", "etcd-3:2379"]
assumed_quota_gib = 8
archive_dir = "/var/lib/souverix/archive"
[log.access]
ca = "/etc/etcd/ca.crt"
cert = "/etc/etcd/tls.crt"
key = "/etc/etcd/tls.key"
[trust]
signing_key = "/etc/souverix/signing-key.pem"
root_public_key = "$root_key"
[tls]
directory = "/etc/souverix/tls-$replica"
[ca]
directory = "/etc/souverix/ca"
[parent]
controller = "global-control"
addresses = ["global:7400"]
[access]
admins = ["user:operator"]
[agents]
enrollment = "open"
EOF
done

cat > region-a/new-console.toml <<EOF
public_url = "https://localhost:8443"
listen = "0.0.0.0:8443"
[tls]
certificate = "/etc/souverix/console.crt"
key = "/etc/souverix/console.key"
[controller]
addresses = ["region-a-1:7443", "region-a-2:7443"]
ca = "/etc/souverix/operator/roots.pem"
server_name = "region-a.global.fleet.example"
EOF
chown -R souverix: global region-a etcd
# This rename marks the setup as complete. If the script is interrupted earlier, the next run starts over.
mv region-a/new-console.toml region-a/console.toml
separate_console
