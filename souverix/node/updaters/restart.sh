# Functions for versions that need a restart of the machine. `rauc` and `fwupd` include this file.
# shellcheck shell=sh

attempt=$SOUVERIX_DIR/attempt
boot=$(cat /proc/sys/kernel/random/boot_id) # another one after each start

restart_for() { # VERSION
    printf '%s\n' "$1 $boot" > "$attempt"
    sync
    sh -c "${REBOOT:-systemctl reboot}"
    exit 75 # the agent calls again after the restart
}

# Continues if the machine has not restarted for this version yet. It restarts once only, not again and again.
not_restarted_for() { # VERSION
    case $(cat "$attempt" 2> /dev/null) in
    "$1 $boot") restart_for "$1" ;;
    "$1 "*) rm "$attempt" && echo "the machine has restarted, but not with this version" && exit 77 ;;
    esac
}
