#!/usr/bin/env bash
# Builds the files of a release for this machine's architecture. `cargo xtask dist` runs this script, and
# docs/INSTALL.md describes the files.
#
# Usage: build.sh OUTPUT_DIR [BINARY]
#
# With BINARY, nothing is compiled, and the packages run only where that binary does.
set -euo pipefail
umask 022

fail() {
    echo "error: $1" >&2
    exit 2
}

require() {
    command -v "$1" > /dev/null || fail "$1 is missing: install $2"
}

(($# == 1 || $# == 2)) || fail "usage: build.sh OUTPUT_DIR [BINARY]"
require objcopy "the package binutils"
require dpkg-deb "the package dpkg"
require python3 "the package python3"
require podman "the package podman"
require helm "conda-forge's package kubernetes-helm"

repository=$(realpath "$(dirname "$0")/../../..")
packages=$repository/tools/packages
output=$(realpath -m "$1")
# The checksums must not cover the files of another release.
[[ ! -e $output || -z $(ls -A "$output") ]] || fail "$output is not empty; remove it first"

if (($# == 2)); then
    binary=$(realpath -m "$2")
    [[ -f $binary && -x $binary ]] || fail "$binary is not an executable file"
else
    "$packages/dist/compile.sh"
    binary=$(cd "$repository" && realpath "${CARGO_TARGET_DIR:-target}/dist/sakia")
fi

version=$("$binary" --version | cut -d ' ' -f 2)
name=sakia-$version-linux-$(dpkg --print-architecture)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
files=$work/files
# The contents of the tarball, from which the Debian package and the image are made too.
contents=$work/sakia-$version
mkdir -p "$files" "$contents/packages/helm"

echo "Stripping the binary and collecting the licenses"
objcopy --only-keep-debug "$binary" "$work/$name.debug"
objcopy --strip-all --add-gnu-debuglink="$work/$name.debug" "$binary" "$contents/sakia"
gzip -n < "$work/$name.debug" > "$files/$name.debug.gz"
python3 "$packages/dist/third_party.py" "$contents/THIRD-PARTY-LICENSES.txt" "$files/$name.cdx.json"
cp "$contents/THIRD-PARTY-LICENSES.txt" "$files/$name.licenses.txt"

echo "Packaging the tarball, the Debian package and the chart"
cp "$repository/LICENSE" "$contents"
cp -r --dereference "$packages"/{docker,grafana,prometheus} "$contents/packages"
cp "$packages"/helm/{replace.sh,restart.sh,secure-values.yaml} "$contents/packages/helm"
tar --create --gzip --file "$files/$name.tar.gz" --sort name --owner root:0 --group root:0 -C "$work" "sakia-$version"
"$packages/deb/build.sh" "$contents" "$files"
helm package --version "$version" --app-version "$version" --destination "$files" "$packages/helm/sakia" > /dev/null

echo "Building the image"
# Every container engine loads Docker's variant of the image format. OCI's has no health check, and Docker loads it
# only with the containerd image store. Docker shortens this name to `sakia`.
image=docker.io/library/sakia
podman build --quiet --no-cache --format docker --network host --build-context "release=$contents" \
    --label "org.opencontainers.image.version=$version" --tag "$image:$version" --tag "$image:latest" "$packages/docker"
podman save --quiet "$image:$version" "$image:latest" | gzip -n > "$files/$name.image.tar.gz"

(cd "$files" && sha256sum -- * > "$work/SHA256SUMS")
mkdir -p "$output"
mv "$files"/* "$work/SHA256SUMS" "$output"
echo "The release is in $output"
