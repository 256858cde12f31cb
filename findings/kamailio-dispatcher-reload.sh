#!/bin/sh
# Kamailio 5.6.3 (Debian 12): `kamcmd dispatcher.reload` reactivates drained targets. A second reload right after the
# first is rejected, but kamcmd still exits with status 0.
#
# One would guess: reloading an unchanged list changes nothing, and status 0 means that the new list is active.
#
# Why it matters: a configuration manager that uses this command as its reload hook sends calls to a server that is
# under maintenance. After two quick changes, such as an update and its rollback, it reports a list that is not in use.
set -eu
scratch=$(mktemp -d)
server=""
trap '[ -z "$server" ] || kill "$server"; wait; rm -rf "$scratch"' EXIT
cd "$scratch"
apt-get download -qq kamailio=5.6.3-2 libpcre3 2> apt.log || { cat apt.log; exit 1; }
for package in ./*.deb; do dpkg --extract "$package" .; done
libraries=lib/$(uname -m)-linux-gnu
export LD_LIBRARY_PATH="$scratch/usr/$libraries/kamailio:$scratch/$libraries"
port=$(python3 -c 'import socket; s = socket.socket(type=socket.SOCK_DGRAM); s.bind(("127.0.0.1", 0)); print(s.getsockname()[1])')

echo '1 sip:192.0.2.1' > targets
cat > kamailio.cfg <<CONFIG
listen=udp:127.0.0.1:$port
children=1
auto_aliases=no
disable_tcp=yes
loadmodule "tm.so"
loadmodule "ctl.so"
modparam("ctl", "binrpc", "unix:$scratch/ctl")
loadmodule "dispatcher.so"
modparam("dispatcher", "list_file", "$scratch/targets")
request_route { exit; }
CONFIG
usr/sbin/kamailio -DD -E -f "$scratch/kamailio.cfg" -L "$scratch/usr/$libraries/kamailio/modules" -Y "$scratch" > log 2>&1 &
server=$!

rpc() { usr/sbin/kamcmd -s "unix:$scratch/ctl" "$@"; }
# In the flags, A means active and D means disabled.
show() { echo "$1: $(rpc dispatcher.list | awk '/URI:|FLAGS:/ { print $2 }' | xargs)"; }

for _ in $(seq 100); do
    if rpc core.uptime > /dev/null 2>&1; then break; fi
    sleep 0.1
done
{
    rpc core.version | cut -d' ' -f1,2
    rpc dispatcher.set_state d 1 sip:192.0.2.1 > /dev/null
    show drained
    rpc dispatcher.reload > /dev/null
    show "after reloading the same list"
    echo '1 sip:192.0.2.2' > targets
    rpc dispatcher.reload 2>&1 && echo "exit status 0"
    show "after reloading a list with only 192.0.2.2"
} > seen
cat seen
diff - seen <<'SEEN'
kamailio 5.6.3
drained: sip:192.0.2.1 DX
after reloading the same list: sip:192.0.2.1 AX
error: 500 - Ongoing reload
exit status 0
after reloading a list with only 192.0.2.2: sip:192.0.2.1 AX
SEEN
