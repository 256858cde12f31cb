#!/bin/sh
# OSTree 2022.7: returning to the previous deployment also reverts local changes in /etc.
#
# One would guess: /etc belongs to the machine, because local files survive every upgrade. But each deployment has its
# own copy, and changes are carried over only when a deployment is created.
#
# Why it matters: a rollback brings back a certificate that has since been renewed, and may have expired. Deploy the old
# commit again instead, or keep such files in /var. This script needs root on Debian 12.
set -eu
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
cd "$scratch"
version=2022.7-2+deb12u1
apt-get -qq -o APT::Sandbox::User=root download "ostree=$version" "libostree-1-1=$version" \
    libarchive13 libassuan0 libavahi-client3 libavahi-common3 libavahi-glib1 libdbus-1-3 libglib2.0-0 libgpgme11
for package in ./*.deb; do dpkg --extract "$package" tools; done
libraries=lib/$(uname -m)-linux-gnu
export PATH="$scratch/tools/usr/bin:$PATH" LD_LIBRARY_PATH="$scratch/tools/usr/$libraries:$scratch/tools/$libraries"
# Deployments are normally immutable, which would prevent the cleanup.
export OSTREE_SYSROOT="$scratch/sysroot" OSTREE_SYSROOT_DEBUG=mutable-deployments

mkdir -p sysroot tree/usr/etc tree/usr/lib/modules/1
ostree admin init-fs sysroot
ostree admin os-init os > /dev/null
echo kernel > tree/usr/lib/modules/1/vmlinuz
echo ID=os > tree/usr/lib/os-release

# Commits the tree as a version, and deploys it with the remaining arguments.
deploy() {
    ostree --repo=sysroot/ostree/repo commit --branch=os --add-metadata-string="version=$1" tree > /dev/null
    shift
    ostree admin deploy --os=os "$@" os > /dev/null
}
certificate() { echo "$(ostree admin --print-current-dir)/etc/certificate"; }
{
    deploy 1
    echo original > "$(certificate)"
    deploy 2
    echo "after the upgrade: $(cat "$(certificate)")"
    echo renewed > "$(certificate)"
    ostree admin undeploy 0 > /dev/null
    echo "after the rollback: $(cat "$(certificate)")"
} > seen
cat seen
diff - seen <<'SEEN'
after the upgrade: original
after the rollback: original
SEEN
