# The agent package for RHEL-compatible systems. Its contents are defined in deploy/debian, and tools/packages/rpm.py
# copies them to the `contents` directory.

# The files are already stripped and byte-compiled.
%global __os_install_post %{nil}
%global debug_package %{nil}
%global _build_id_links none
%global _binary_payload w9.zstdio
%global _rpmfilename %%{NAME}-%%{VERSION}-%%{RELEASE}.%%{ARCH}.rpm

Name: souverix-node
Version: %{version}
Release: 1
Summary: Node agent for the Souverix control plane
License: LicenseRef-All-rights-reserved
# The bundled libraries are private to this package.
AutoReqProv: no
# souverix-enroll.service needs OnSuccess=.
Requires: ca-certificates, glibc >= 2.28, libgcc, libstdc++, systemd >= 249, tzdata

%description
The agent reports this host's state to its controller and runs the commands
that it receives. It keeps working while the controller is unreachable.

This package also contains the relay, which multiplexes a site's agents over
one connection.

%install
cp --archive --link %{contents}/. %{buildroot}

%post
systemd-sysusers souverix-node.conf || :

%preun
if [ "$1" = 0 ] && [ -d /run/systemd/system ]; then
    systemctl disable --now souverix-enroll souverix-node souverix-relay souverix-updates || :
fi

%postun
# Do not restart souverix-updates on upgrade, because it may be installing this package.
if [ -d /run/systemd/system ]; then
    systemctl daemon-reload || :
    [ "$1" = 0 ] || systemctl try-restart souverix-node souverix-relay || :
fi

%files
%dir /etc/souverix
%config(noreplace) /etc/souverix/*
/usr/bin/*
/usr/lib/souverix
/usr/lib/systemd/system/*
/usr/lib/sysusers.d/*
%doc /usr/share/doc/souverix-node
/usr/share/man/man1/*
