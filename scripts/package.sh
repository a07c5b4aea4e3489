#!/usr/bin/env bash
# Builds the Debian package, for this machine's architecture and libraries, and prints its path.
#
#   scripts/package.sh [--tarball] [DIR]      default: target/debian
#
#   --tarball   also build a tarball of the binary and its documentation, and print its path too
#
# QUORATE_PROGRAM names a prebuilt binary. DEBFULLNAME and DEBEMAIL name the maintainer.
set -euo pipefail
# shellcheck source=scripts/lib/common.sh
. "$(dirname "${BASH_SOURCE[0]}")/lib/common.sh"

tarball=false directories=()
for argument in "$@"; do
    case "$argument" in
    --tarball) tarball=true ;;
    --help) sed -n '2,8s/^# \{0,1\}//p' "$0" && exit ;;
    -*) fail "unknown option $argument: see --help" ;;
    *) directories+=("$argument") ;;
    esac
done
[ ${#directories[@]} -le 1 ] || fail "takes at most one directory: see --help"
command -v dpkg-deb >/dev/null || fail "needs Debian or a derivative; see docs/install.md for other ways to install"
command -v dpkg-shlibdeps >/dev/null || install_packages "dpkg-shlibdeps" dpkg-dev
out="$(realpath -m -- "${directories[0]:-$QUORATE_ROOT/target/debian}")"
mkdir -p "$out"
if [ -z "${QUORATE_PROGRAM:-}" ]; then
    set_up
    build
fi
program="$(realpath -e -- "${QUORATE_PROGRAM:-$QUORATE}")"

# The commit time orders packages of the same version and sets the times of their files.
version="$("$program" --version | cut -d' ' -f2)"
: "${SOURCE_DATE_EPOCH:=$(git -C "$QUORATE_ROOT" log -1 --format=%ct 2>/dev/null || date +%s)}"
export SOURCE_DATE_EPOCH
version+="+$(date -u -d "@$SOURCE_DATE_EPOCH" +%Y%m%d.%H%M%S)"
architecture="$(dpkg --print-architecture)"

umask 022
work="$(mktemp -d)"
trap 'rm -rf "$work"' EXIT
files="$QUORATE_ROOT/scripts/packaging"
mkdir -p "$work/debian/quorate"
cd "$work/debian/quorate"

install -d usr/bin
strip --strip-debug -o usr/bin/quorate "$program"
chmod 755 usr/bin/quorate
install -Dm644 -t usr/lib/systemd/system "$files"/*.service
install -Dm644 "$files/sysusers.conf" usr/lib/sysusers.d/quorate.conf
install -Dm644 -t etc/quorate "$files"/*.toml
install -m600 -t etc/quorate "$files/backup.env"
for shell in bash:bash-completion/completions/quorate zsh:zsh/vendor-completions/_quorate \
    fish:fish/vendor_completions.d/quorate.fish; do
    mkdir -p "$(dirname "usr/share/${shell#*:}")"
    "$program" completions "${shell%%:*}" >"usr/share/${shell#*:}"
done
man_output="$("$program" man usr/share/man/man1 2>&1)" || fail "$man_output"
gzip -9n usr/share/man/man1/*
mkdir -p usr/share/doc
cp -r --no-preserve=mode "$QUORATE_ROOT/docs" usr/share/doc/quorate
cp --no-preserve=mode "$QUORATE_ROOT/CHANGELOG.md" usr/share/doc/quorate
install -m644 "$QUORATE_ROOT/LICENSE" usr/share/doc/quorate/copyright

install -Dm755 -t DEBIAN "$files"/{postinst,prerm,postrm}
printf '/%s\n' etc/quorate/* >DEBIAN/conffiles
find usr -type f -print0 | LC_ALL=C sort -z | xargs -0 md5sum >DEBIAN/md5sums
# dpkg-shlibdeps must run inside a source package.
touch ../control
# The distribution's libraries come first: a compiler from elsewhere has copies that no package owns.
multiarch="$(dpkg-architecture --query DEB_BUILD_MULTIARCH)"
libraries="$(cd "$work" && dpkg-shlibdeps -l{,/usr}"/lib/$multiarch" -O debian/quorate/usr/bin/quorate)"
cat >DEBIAN/control <<END
Package: quorate
Version: $version
Architecture: $architecture
Maintainer: ${DEBFULLNAME:-Quorate maintainers} <${DEBEMAIL:-root@localhost}>
Installed-Size: $(du -sk --apparent-size usr | cut -f1)
Depends: ${libraries#*=}, systemd | systemd-standalone-sysusers
Recommends: ca-certificates
Section: database
Priority: optional
Description: sharded, replicated key-value database that speaks TiKV's protocol
 One binary for the servers and the command line, with systemd units for a
 node, a store, a placement member and a backup. Installing or upgrading it
 starts nothing. Purging it keeps the data in /var/lib/quorate.
END
package="$out/quorate_${version}_$architecture.deb"
dpkg-deb --root-owner-group --build . "$work/package.deb" >/dev/null
mv "$work/package.deb" "$package"
printf '%s\n' "$package"

if "$tarball"; then
    name="quorate-${version%+*}-linux-$architecture"
    mv usr "$name"
    tar --sort=name --mtime="@$SOURCE_DATE_EPOCH" --owner=0 --group=0 --numeric-owner \
        -czf "$work/tarball" "$name"/{bin,share}
    mv "$work/tarball" "$out/$name.tar.gz"
    printf '%s\n' "$out/$name.tar.gz"
fi
