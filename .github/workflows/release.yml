name: Release

on:
  push:
    tags: ["v*"]

permissions: {}

defaults:
  run:
    shell: bash

jobs:
  build:
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 150
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: rustup update stable
      - name: Check that the tag is the version
        run: |
          version=$(cargo pkgid --package sakia | sed 's/.*[#@]//')
          [[ $GITHUB_REF_NAME == "v$version" ]] || { echo "The tag must be v$version." && exit 1; }
      - uses: mamba-org/setup-micromamba@v2
      - name: Build
        run: |
          sudo apt-get update && sudo apt-get install -y podman
          micromamba create --yes --prefix "$PWD/target/conda" --override-channels --channel conda-forge kubernetes-helm
          PATH=$PATH:$PWD/target/conda/bin cargo xtask dist
      - name: Write and verify records with the image
        run: |
          podman run --detach --name sakia --security-opt seccomp=tools/packages/docker/seccomp.json sakia dev
          timeout 120 sh -c 'until podman exec sakia sakia topic create ready; do sleep 1; done'
          podman exec sakia sakia bench produce --rate 1MB/s --duration 5s --verify
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.runner }}
          path: target/artifacts

  # Only this job can publish, and it runs none of the code of Sakia or of its dependencies.
  publish:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    permissions:
      contents: write
      packages: write
    env:
      GH_TOKEN: ${{ github.token }}
    steps:
      - uses: actions/download-artifact@v4
        with:
          path: builds
      - name: Merge the files of both architectures
        run: |
          mkdir release
          for build in builds/*; do
            (cd "$build" && sha256sum --check SHA256SUMS && rm SHA256SUMS)
            cp "$build"/* release
          done
          (cd release && sha256sum -- * > ../SHA256SUMS)
      - name: Publish the image and the release
        run: |
          version=${GITHUB_REF_NAME#v}
          image=ghcr.io/${GITHUB_REPOSITORY,,}:$version
          podman manifest create images
          for archive in release/*.image.tar.gz; do
            tar=$(basename "$archive" .gz)
            gunzip -c "$archive" > "$tar"
            podman manifest add images "docker-archive:$tar"
          done
          podman login --username "$GITHUB_ACTOR" --password-stdin ghcr.io <<< "$GH_TOKEN"
          podman manifest push --all --format v2s2 --digestfile digest images "docker://$image"

          docs=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$GITHUB_REF_NAME
          notes="See the [changes]($docs/CHANGELOG.md) and [how to install]($docs/docs/INSTALL.md) these files."
          notes+=" The image is \`$image@$(< digest)\`."
          options=(--repo "$GITHUB_REPOSITORY" --verify-tag --title "Sakia $version" --notes "$notes")
          [[ $version != *-* ]] || options+=(--prerelease)
          gh release create "$GITHUB_REF_NAME" "${options[@]}" release/* SHA256SUMS
