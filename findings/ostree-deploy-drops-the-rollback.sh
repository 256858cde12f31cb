#!/bin/sh
# OSTree 2022.7: `admin deploy --not-as-default` deletes the rollback deployment.
#
# One would guess: the option adds a deployment for later, and leaves the others alone. Instead, the new and untested
# version takes the place of the previous one. Only an option such as --retain keeps it.
#
# Why it matters: if an updater prepares a release this way, the second boot entry is an upgrade instead of a rollback.
# This script needs root on Debian 12.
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
list_versions() { ostree admin status | sed -n 's/^ *Version: //p' | xargs; }
{
    deploy 1
    deploy 2
    echo "boot order: $(list_versions)"
    deploy 3 --not-as-default
    echo "after --not-as-default: $(list_versions)"
} > seen
cat seen
diff - seen <<'SEEN'
boot order: 2 1
after --not-as-default: 2 3
SEEN
