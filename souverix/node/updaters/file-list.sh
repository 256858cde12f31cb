# Functions that list the files of a release, so that damage is noticed. `files` and `apt` include this file.
# shellcheck shell=sh
#
# The first line of a list names the content from which the files came. docs/reference/updaters.md has the format.
# MUTABLE has patterns, separated by spaces, for the files that the component changes by itself. They are left out.

is_mutable() { # NAME
    # Python writes its byte code anew when it is stale.
    for pattern in '__pycache__/*' '*/__pycache__/*' ${MUTABLE:-}; do
        # shellcheck disable=SC2254 # it is a pattern
        case $1 in ./${pattern#/}) return ;; esac
    done
    return 1
}

# Reads names that begin with "./", one a line, and prints the entries of those that are files or links below ROOT.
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

digest_of() { # FILE
    digest=$(sha256sum < "$1") && printf 'sha256:%s\n' "${digest%% *}"
}

# Reads names, and writes the list of a content that is unpacked in ROOT.
write_list() { # LIST DIGEST ROOT
    { printf '# %s\n' "$2" && entries_in "$3"; } > "$1" && sync "$1"
}

is_list_of() { # LIST DIGEST
    [ "$(head -n 1 "$1" 2> /dev/null)" = "# $2" ]
}

# Reads names, and fails unless they are below ROOT as the list says.
matches_list() { # LIST ROOT
    entries_in "$2" | awk 'FILENAME == "-" { found[$0]; next } !/^#/ && !($0 in found) { exit 1 }' - "$1"
}

# A component that was installed without a list may always have changed its own files. Until its owner sets MUTABLE, a
# change makes its content unknown, and is no damage.
note_if_unlisted() { # LIST
    [ -e "$1" ] || touch "$SOUVERIX_DIR/unlisted"
}

# Prints the lines of `inspect` about the content.
print_list() { # LIST ROOT
    if [ -e "$1" ] && read -r _ digest < "$1"; then
        printf 'digest=%s\nfile_list=%s\nfile_root=%s\n' "$digest" "$1" "$2"
        [ -n "${MUTABLE+set}" ] || [ ! -e "$SOUVERIX_DIR/unlisted" ] || printf 'file_changes=allowed\n'
    else
        printf 'digest=unknown\n'
    fi
}
