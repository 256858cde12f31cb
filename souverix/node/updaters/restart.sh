# Functions for updates that need a reboot. Sourced by `rauc` and `fwupd`.
# shellcheck shell=sh

attempt=$SOUVERIX_DIR/attempt
boot=$(cat /proc/sys/kernel/random/boot_id) # another one after each start

restart_for() { # VERSION
    printf '%s\n' "$1 $boot" > "$attempt"
    sync
    sh -c "${REBOOT:-systemctl reboot}"
    exit 75 # the agent calls again after the restart
}

# Returns only if no reboot has been requested for this version yet. Prevents reboot loops.
not_restarted_for() { # VERSION
    case $(cat "$attempt" 2> /dev/null) in
    "$1 $boot") restart_for "$1" ;;
    "$1 "*) rm "$attempt" && echo "the machine has restarted, but not with this version" && exit 77 ;;
    esac
}
