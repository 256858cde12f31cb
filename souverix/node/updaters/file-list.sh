# Functions that list a release's files so that corruption can be detected. Sourced by `files` and `apt`.
# shellcheck shell=sh
#
# A list starts with the digest of the artifact that the files came from; see docs/reference/updaters.md for the format.
# MUTABLE contains space-separated patterns of files that the component modifies itself, which are excluded.

is_mutable() { # NAME
    # Python regenerates stale bytecode.
    for pattern in '__pycache__/*' '*/__pycache__/*' ${MUTABLE:-}; do
        # shellcheck disable=SC2254 # glob matching is intended
        case $1 in ./${pattern#/}) return ;; esac
    done
    return 1
}

# Reads paths that start with "./", one per line, and prints list entries for the files and symlinks under ROOT.
entries_in() ( # ROOT
    set -f
    cd "$1" || exit
    names=$(while IFS= read -r name; do is_mutable "$name" || printf '%s\n' "$name"; done)
    printf '%s\n' "$names" | while IFS= read -r name; do
        if [ -L "$name" ]; then
            printf 'link  %s//%s\n' "$name" "$(readlink "$name")"
        elif [ -f "$name" ] && [ -x "$name" ]; then
            printf 'executable  %s\n' "$name"
        fi
    done
    printf '%s\n' "$names" | while IFS= read -r name; do
        [ -L "$name" ] || [ ! -f "$name" ] || [ ! -r "$name" ] || printf '%s\0' "$name"
    done | xargs -0 -r sha256sum
)

compute_digest() { # FILE
    digest=$(sha256sum < "$1") && printf 'sha256:%s\n' "${digest%% *}"
}

# Reads paths from stdin and writes the file list of the artifact that is unpacked in ROOT.
write_list() { # LIST DIGEST ROOT
    { printf '# %s\n' "$2" && entries_in "$3"; } > "$1" && sync "$1"
}

is_list_of() { # LIST DIGEST
    [ "$(head -n 1 "$1" 2> /dev/null)" = "# $2" ]
}

# Reads paths from stdin, and fails unless the files under ROOT match the list.
matches_list() { # LIST ROOT
    entries_in "$2" | awk 'FILENAME == "-" { found[$0]; next } !/^#/ && !($0 in found) { exit 1 }' - "$1"
}

# A component that was installed without a file list may legitimately modify its own files. Until MUTABLE is set, a
# modification makes its digest unknown instead of counting as corruption.
mark_if_unlisted() { # LIST
    [ -e "$1" ] || touch "$SOUVERIX_DIR/unlisted"
}

# Prints the digest and file list fields for `inspect`.
print_list() { # LIST ROOT
    if [ -e "$1" ] && read -r _ digest < "$1"; then
        printf 'digest=%s\nfile_list=%s\nfile_root=%s\n' "$digest" "$1" "$2"
        [ -n "${MUTABLE+set}" ] || [ ! -e "$SOUVERIX_DIR/unlisted" ] || printf 'file_changes=allowed\n'
    else
        printf 'digest=unknown\n'
    fi
}
