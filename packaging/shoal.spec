# Packages the tree that packaging/build has prepared. That script defines the shoal_* macros.

# The binaries are already stripped, and can be for another architecture.
%global __os_install_post %{nil}
%global debug_package %{nil}
%global _build_id_links none
# Settings for reproducible builds.
%global _buildhost shoal.invalid
%global source_date_epoch_from_changelog 0
%global use_source_date_epoch_as_buildtime 1
%global clamp_mtime_to_source_date_epoch 1

Name: shoal
Version: %{shoal_version}
Release: 1
Summary: Container orchestrator for many hosts
License: Apache-2.0
AutoReqProv: no
Requires: glibc >= %{shoal_glibc}, libgcc, iptables, nftables
Recommends: btrfs-progs, ca-certificates, restic

%description
Shoal is a container orchestrator that implements the Docker Swarm API.
This package contains the daemon, which runs as the service shoal-node,
and the shoal CLI.

%install
mkdir -p %{buildroot}
cp -a %{shoal_root}/. %{buildroot}
mv %{buildroot}/usr/share/zsh/vendor-completions %{buildroot}/usr/share/zsh/site-functions

%post
# SELinux labels the programs as libraries, which systemd would run in its own domain.
if selinuxenabled 2>/dev/null; then
  semanage fcontext --add --type bin_t '/usr/lib/shoal(/.*)?' >/dev/null 2>&1 || :
  chcon --recursive --type bin_t /usr/lib/shoal || :
fi
# An upgrade restarts a running node. Its containers keep running and its ports stay open.
if [ -d /run/systemd/system ]; then
  systemctl daemon-reload
  [ "$1" = 1 ] || systemctl try-restart shoal-node.service
fi

%preun
if [ "$1" = 0 ] && [ -d /run/systemd/system ]; then
  systemctl disable --now shoal-node.service shoal-node.socket shoal-docker-socket.service
  systemctl stop shoal-network.service
fi

%postun
[ ! -d /run/systemd/system ] || systemctl daemon-reload

%files
%dir /etc/shoal
%config(noreplace) /etc/shoal/node.toml
/usr/bin/shoal
/usr/lib/shoal
/usr/lib/systemd/system/shoal-*
/usr/share/bash-completion/completions/shoal
/usr/share/doc/shoal
/usr/share/fish/vendor_completions.d/shoal.fish
/usr/share/man/man*/shoal*
/usr/share/shoal
/usr/share/zsh/site-functions/_shoal
