#!/bin/sh
# Adds this host to the etcd cluster that the ETCDCTL_* variables select. Run it again to resume an interrupted join.
#
# Usage: join-etcd.sh NAME PEER_URL DATA_DIR BOOTSTRAP_FILE
#
# The etcd unit must read BOOTSTRAP_FILE as an environment file. The host joins as a learner, so the cluster keeps its
# quorum if the new member fails to start.
set -eu
name=$1 peer_url=$2 data_dir=$3 bootstrap_file=$4

# etcd rejects membership changes for a few seconds after a member connects, and a promotion until the learner has
# caught up.
retry() {
    deadline=$(($(date +%s) + 300))
    until "$@"; do
        [ "$(date +%s)" -lt "$deadline" ] || exit 1
        sleep 1
    done
}

# Prints "ID, STATUS, NAME, PEER_URL, CLIENT_URL, IS_LEARNER", or nothing if this host is not a member.
find_member() {
    members=$(etcdctl member list) || exit 1
    echo "$members" | grep -F ", $peer_url, " || true
}

if [ ! -d "$data_dir/member/wal" ]; then
    systemctl stop etcd
    # A member that has lost its data has also forgotten its votes, so it must not keep its ID.
    member=$(find_member)
    [ -z "$member" ] || retry etcdctl member remove "${member%%,*}"
    settings=$(retry etcdctl member add "$name" --learner --peer-urls "$peer_url")
    echo "$settings" | grep '^ETCD_INITIAL_CLUSTER=' > "$bootstrap_file"
fi
systemctl start etcd

member=$(find_member)
case $member in
    *", true") retry etcdctl member promote "${member%%,*}" ;;
    "") echo "cannot join etcd: $data_dir belongs to a removed member or to another cluster" >&2; exit 1 ;;
esac
