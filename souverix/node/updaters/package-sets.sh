# Functions for sets of Debian packages. `apt` includes this file.
# shellcheck shell=sh
#
# A set is a directory with a file NAME.deb for each package. An empty file says that the package is not installed.

file_in() { # SET NAME
    # If a path contains a colon, apt installs nothing and reports success. No name contains an underscore.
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

dpkg_name() { # NAME: for apt, a name alone means this machine's architecture. For dpkg, it can be ambiguous.
    if dpkg-query --status "$1" > /dev/null 2>&1; then echo "$1"; else echo "$1:$(dpkg --print-architecture)"; fi
}

unpacked_version() { # NAME: prints the version whose files are there, if any
    dpkg-query --show --showformat="\${db:Status-Status} \${Version}\n" "$(dpkg_name "$1")" 2> /dev/null |
        awk '$1 != "not-installed" && $1 != "config-files" { print $2 }'
}

# With OFFLINE, apt gets no sources.
apt_install() { # ARGUMENT...
    if [ -n "$OFFLINE" ]; then
        set -- -o Dir::Etc::SourceList=/dev/null -o Dir::Etc::SourceParts=/dev/null -o Dir::Cache::pkgcache= \
            -o Dir::Cache::srcpkgcache= "$@"
    fi
    # Without a terminal of its own, dpkg is killed together with the updater, and does not go on alone.
    apt-get install -qq --yes --reinstall --allow-downgrades -o DPkg::Use-Pty=0 \
        -o DPkg::Lock::Timeout=30 -o DPkg::Options::=--force-confold "$@"
}

# The packages that the set does not have are removed, unless others need them by now. No other package is ever removed.
# shellcheck disable=SC2086 # `removals` are several words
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

# Makes a package from what is installed of it.
repack() ( # NAME FILE
    name=$(dpkg_name "$1") root=$2.parts
    umask 022
    rm -rf "$root" && mkdir -p "$root/DEBIAN" && cd "$root" || exit
    dpkg-query --status "$name" |
        awk '/^[^ ]/ { skip = /^(Status|Conffiles|Config-Version|Triggers-[A-Za-z]*):/ } !skip' > DEBIAN/control || exit
    for part in $(dpkg-query --control-list "$name"); do
        cp -p "$(dpkg-query --control-path "$name" "$part")" "DEBIAN/$part" || exit
    done
    # A link with files below it, such as /lib, is a directory for the package. A diverted file is in another place.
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
            # The owner has changed it. If the package had the same, the next update would take it for the package's own
            # file, and replace it.
            [ ! -L ".$path" ] || rm ".$path" || exit
            mkdir -p ".${path%/*}" && echo >> ".$path" || exit
        done || exit
    dpkg-deb --build --nocheck -Zgzip -z1 . "$2" > /dev/null && rm -rf "$root"
)
