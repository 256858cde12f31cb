# Functions for updates that need a reboot. Sourced by `rauc` and `fwupd`.
# shellcheck shell=sh

attempt=$SOUVERIX_DIR/attempt
boot=$(cat /proc/sys/kernel/random/boot_id) # changes on every boot

reboot_for() { # VERSION
    printf '%s\n' "$1 $boot" > "$attempt"
    sync
    sh -c "${REBOOT:-systemctl reboot}"
    exit 75 # the verb is retried after the reboot
}

# Returns only if no reboot has been requested for this version yet. Prevents reboot loops.
guard_reboot_loop() { # VERSION
    case $(cat "$attempt" 2> /dev/null) in
    "$1 $boot") reboot_for "$1" ;;
    "$1 "*) rm "$attempt" && echo "the machine rebooted, but is not running this version" && exit 77 ;;
    esac
}
