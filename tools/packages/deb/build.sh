#!/usr/bin/env bash
# Builds the Debian package from the directory in a release's tarball. ../dist/build.sh runs this script.
#
# Usage: build.sh CONTENTS_DIR OUTPUT_DIR
#
# DEB_REVISION (default 1) and DEB_MAINTAINER set those fields. SOURCE_DATE_EPOCH makes the package reproducible.
set -euo pipefail
umask 022

contents=$1
output=$2
binary=$contents/sakia
here=$(dirname "$(realpath "$0")")
release=$("$binary" --version | cut -d ' ' -f 2)
# In a Debian version, a tilde sorts a pre-release before its release.
version=${release/-/\~}-${DEB_REVISION:-1}
architecture=$(dpkg --print-architecture)
maintainer=${DEB_MAINTAINER:-The Sakia authors <sakia@example.org>}

root=$(mktemp -d)
trap 'rm -rf "$root"' EXIT
chmod 755 "$root"
units=$root/lib/systemd/system
doc=$root/usr/share/doc/sakia

install -D "$binary" "$root/usr/bin/sakia"
install -D -m 644 -t "$root/etc/sakia" "$here"/{server,console,rebalancer}.properties
install -D -m 644 -t "$units" "$here"/{sakia,sakia-console,sakia-rebalancer}.service

# The unit for a controller in its own process differs from sakia.service only in its files.
sed -e 's/^Description=.*/Description=Sakia controller/' \
    -e '/^# A broker needs a controller/d; /^After=sakia-controller/d' \
    -e 's|/etc/sakia/server\.|/etc/sakia/controller.|' \
    -e 's/^StateDirectory=sakia$/&-controller/' \
    "$here/sakia.service" > "$units/sakia-controller.service"

add_completions() {
    "$binary" completion "$1" | install -D -m 644 /dev/stdin "$root/usr/share/$2"
}
add_completions bash bash-completion/completions/sakia
add_completions zsh zsh/vendor-completions/_sakia
add_completions fish fish/vendor_completions.d/sakia.fish

install -D -m 644 "$here/copyright" "$doc/copyright"
gzip -9n < "$contents/THIRD-PARTY-LICENSES.txt" > "$doc/THIRD-PARTY-LICENSES.txt.gz"
install -D -m 644 "$here/lintian-overrides" "$root/usr/share/lintian/overrides/sakia"
cp -r --no-preserve=mode "$here/../../../docs" "$doc/docs"
gzip -9n < "$here/../../../CHANGELOG.md" > "$doc/changelog.gz"
gzip -9n > "$doc/changelog.Debian.gz" << EOF
sakia ($version) unstable; urgency=medium

  * Package Sakia $release.

 -- $maintainer  $(date -R -u -d "@${SOURCE_DATE_EPOCH:-$(date +%s)}")
EOF

install -D -t "$root/DEBIAN" "$here"/{postinst,prerm,postrm}
glibc=$(objdump --private-headers "$binary" | grep -oP 'GLIBC_\K[\d.]+' | sort -V | tail -n 1)
cat > "$root/DEBIAN/control" << EOF
Package: sakia
Version: $version
Architecture: $architecture
Maintainer: $maintainer
Installed-Size: $(du -sk --apparent-size --exclude DEBIAN "$root" | cut -f 1)
Depends: adduser, ca-certificates, libc6 (>= $glibc), libgcc-s1
Section: net
Priority: optional
Description: Kafka-protocol broker that replicates through an object store
 Sakia serves Apache Kafka clients. Its followers can download records from an
 object store instead of fetching them across availability zones.
 .
 This package contains the broker, the controller, the web console, the
 command-line tools and the systemd units.
EOF
printf '%s\n' /etc/sakia/{server,console,rebalancer}.properties > "$root/DEBIAN/conffiles"
(cd "$root" && find lib usr -type f -print0 | LC_ALL=C sort -z | xargs -0 md5sum > DEBIAN/md5sums)

# GitHub would rename a file with a tilde.
package=$output/sakia_${version/\~/-}_$architecture.deb
dpkg-deb --root-owner-group -Zgzip -z6 --build "$root" "$package" > /dev/null
