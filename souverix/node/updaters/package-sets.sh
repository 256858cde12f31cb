# Functions for sets of Debian packages. Sourced by `apt`.
# shellcheck shell=sh
#
# A set is a directory with one NAME.deb file per package. An empty file means that the package is not installed.

file_in() { # SET NAME
    # If a path contains a colon, apt installs nothing and reports success. Package names never contain underscores.
    printf '%s/%s.deb\n' "$1" "$(printf '%s' "$2" | tr : _)"
}

names_in() { # SET
    for file in "$1"/*.deb; do basename "$file" .deb; done | tr _ :
}

version_in() { # SET: prints the version of PACKAGE, if the set has it
    dpkg-deb --field "$1/$PACKAGE.deb" Version 2> /dev/null || true
}

is_intact() { # SET
    for file in "$1"/*.deb; do
        [ ! -s "$file" ] || dpkg-deb --fsys-tarfile "$file" > /dev/null || return
    done
}

dpkg_name() { # NAME: a bare name means the native architecture to apt, but can be ambiguous to dpkg
    if dpkg-query --status "$1" > /dev/null 2>&1; then echo "$1"; else echo "$1:$(dpkg --print-architecture)"; fi
}

unpacked_version() { # NAME: prints the version whose files are on disk, if any
    dpkg-query --show --showformat="\${db:Status-Status} \${Version}\n" "$(dpkg_name "$1")" 2> /dev/null |
        awk '$1 != "not-installed" && $1 != "config-files" { print $2 }'
}

# If OFFLINE is set, apt runs without any package sources.
apt_install() { # ARGUMENT...
    if [ -n "$OFFLINE" ]; then
        set -- -o Dir::Etc::SourceList=/dev/null -o Dir::Etc::SourceParts=/dev/null -o Dir::Cache::pkgcache= \
            -o Dir::Cache::srcpkgcache= "$@"
    fi
    # Without its own pty, dpkg is killed together with the updater instead of continuing as an orphan.
    apt-get install -qq --yes --reinstall --allow-downgrades -o DPkg::Use-Pty=0 \
        -o DPkg::Lock::Timeout=30 -o DPkg::Options::=--force-confold "$@"
}

# Installs a set. Packages with an empty file are removed unless others now depend on them. Nothing else is removed.
# shellcheck disable=SC2086 # word splitting is intended
install_set() { # SET ARGUMENT...
    directory=$1 removals=''
    shift
    for name in $(names_in "$directory"); do
        file=$(file_in "$directory" "$name")
        if [ -s "$file" ]; then
            set -- "$@" "$file"
        elif [ -n "$(unpacked_version "$name")" ]; then
            removals="$removals $name-"
        fi
    done
    if [ -n "$removals" ] &&
        [ "$(apt_install --simulate "$@" $removals | grep -c '^Remv ')" -eq "$(echo $removals | wc -w)" ]; then
        apt_install "$@" $removals
    else
        apt_install --no-remove "$@"
    fi
}

download() { # NAME VERSION FILE
    [ -z "$OFFLINE" ] && rm -rf "$3.parts" && mkdir "$3.parts" &&
        (cd "$3.parts" && apt-get download -qq "$1=$2") && mv "$3.parts/"*.deb "$3" && rmdir "$3.parts"
}

# Rebuilds a package from its installed files.
repack() ( # NAME FILE
    name=$(dpkg_name "$1") root=$2.parts
    umask 022
    rm -rf "$root" && mkdir -p "$root/DEBIAN" && cd "$root" || exit
    dpkg-query --status "$name" |
        awk '/^[^ ]/ { skip = /^(Status|Conffiles|Config-Version|Triggers-[A-Za-z]*):/ } !skip' > DEBIAN/control || exit
    for part in $(dpkg-query --control-list "$name"); do
        cp -p "$(dpkg-query --control-path "$name" "$part")" "DEBIAN/$part" || exit
    done
    # A symlink with packaged files under it, such as /lib, is packaged as a directory. Diverted files are read from
    # their diverted path.
    LC_ALL=C dpkg-query --listfiles "$name" | awk '
        /^(locally diverted|diverted by)/ { sub(/^[^\/]*/, ""); place[path] = $0; next }
        /^\// { path = listed[++count] = $0; sub(/\/[^\/]*$/, ""); parents[$0] }
        END { for (i = 1; i <= count; i++) print (listed[i] in parents) "\n" listed[i] "\n" place[listed[i]] }' |
        while read -r is_parent && IFS= read -r path && IFS= read -r place; do
            if [ -n "$place" ]; then
                [ ! -e "$place" ] || { mkdir -p ".${path%/*}" && cp -a "$place" ".$path"; } || exit
            elif [ -L "$path" ]; then
                [ "$is_parent" = 1 ] || printf '.%s\n' "$path"
            elif [ -e "$path" ] && [ "$path" != /. ]; then
                printf '.%s\n' "$path"
            fi
        done > DEBIAN/names || exit
    tar --create --no-recursion --no-unquote --file DEBIAN/files.tar --directory / --files-from "$root/DEBIAN/names" &&
        tar --extract --file DEBIAN/files.tar && rm DEBIAN/names DEBIAN/files.tar || exit
    dpkg-query --show --showformat="\${Conffiles}\n" "$name" | sed -n 's/^ \(.*\) \([0-9a-f]\{32\}\)\( obsolete\)*$/\2 \1\3/p' |
        while read -r digest path; do
            case $path in *' obsolete') rm -f ".${path% *}" && continue ;; esac
            printf '%s\n' "$path" >> DEBIAN/conffiles || exit
            [ ! -f "$path" ] || [ "$(md5sum < "$path")" != "$digest  -" ] || continue
            # The conffile was modified locally. Make the packaged copy differ, or the next update would treat the file
            # as unmodified and replace it.
            [ ! -L ".$path" ] || rm ".$path" || exit
            mkdir -p ".${path%/*}" && echo >> ".$path" || exit
        done || exit
    dpkg-deb --build --nocheck -Zgzip -z1 . "$2" > /dev/null && rm -rf "$root"
)
