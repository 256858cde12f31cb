# Sourced by the scripts in this directory. It has no declaration, so it cannot be run by a command.
# shellcheck shell=sh

# Calls the running Kamailio, and prints its reply. Prefix each argument with "s:", or kamcmd guesses its type.
rpc() {
    reply=$("$SOUVERIX_RELEASE/usr/sbin/kamcmd" -s unix:/run/example-kamailio/ctl "$@") || return
    # kamcmd exits with 0 even if the server rejects the call.
    case $reply in
    error:*)
        printf '%s\n' "$reply" >&2
        return 1
        ;;
    esac
    printf '%s\n' "$reply"
}
