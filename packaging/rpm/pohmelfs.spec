# scripts/package defines the macros that begin with "pohmelfs_". Its files are final: nothing may strip them.
%global __os_install_post %{nil}
%global debug_package %{nil}
%global _build_id_links none

Name: pohmelfs
Version: %{pohmelfs_version}
Release: %{pohmelfs_revision}
Summary: Distributed, parallel, highly available filesystem
License: MIT OR Apache-2.0
Requires(post): /usr/sbin/useradd, /usr/sbin/groupadd, /usr/bin/setpriv, coreutils, sed
Recommends: fuse3, logrotate, psmisc

%description
POHMELFS keeps files on three or more machines, and survives the loss of any
one of them. This package has the servers, the mount and the command line.

%install
cp -al "%{pohmelfs_files}/." "%{buildroot}"

%post
if [ "$1" = 1 ]; then /usr/libexec/pohmelfs/activate; else /usr/libexec/pohmelfs/activate --upgrade; fi

%preun
# The configuration, the key, the stored files and their user stay.
if [ "$1" = 0 ]; then
    if [ -d /run/systemd/system ]; then
        systemctl stop 'pohmelfs-backup@*.timer' 'pohmelfs-backup@*.service' pohmelfs-dump.timer pohmelfs-dump.service
        systemctl stop 'pohmelfs-mirror@*.service'
        systemctl stop pohmelfs-audit.service pohmelfs-mounts.service pohmelfs.service
    fi
    rm -f /etc/systemd/system/multi-user.target.wants/pohmelfs.service
    rm -f /etc/systemd/system/timers.target.wants/pohmelfs-backup@*.timer
    rm -f /etc/systemd/system/timers.target.wants/pohmelfs-dump.timer
    rm -f /etc/systemd/system/multi-user.target.wants/pohmelfs-audit.service
    rm -f /etc/systemd/system/multi-user.target.wants/pohmelfs-mirror@*.service
fi

%postun
if [ "$1" = 0 ] && [ -d /run/systemd/system ]; then systemctl daemon-reload; fi

%files
%dir /etc/pohmelfs
%config(noreplace) /etc/logrotate.d/pohmelfs
/usr/bin/pohmelfs
/usr/sbin/*
/usr/lib/systemd/system/pohmelfs*
/usr/lib/systemd/system/multi-user.target.wants/*
/usr/lib/systemd/system-generators/*
/usr/libexec/pohmelfs
/usr/share/bash-completion/completions/*
/usr/share/fish/vendor_completions.d/*
/usr/share/zsh/site-functions/*
/usr/share/man/man?/*
%doc /usr/share/doc/pohmelfs
%license /usr/share/licenses/pohmelfs
