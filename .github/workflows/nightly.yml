name: Long tier

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-24.04
    # A part takes at most 30 minutes after its build, and the soak 35.
    timeout-minutes: 75
    strategy:
      fail-fast: false
      matrix:
        part:
          [lint, rust, simulator, seeds, mutations, fuzz, protocol, clients, faults, stores, tools, upgrade, features, cpu, soak]
    steps:
      - uses: actions/checkout@v4
        with:
          # The `upgrade` and `cpu` parts build earlier commits.
          fetch-depth: 0
      - uses: actions/setup-go@v5
        with:
          go-version-file: tools/system-tests/go/go.mod
          cache: false
      - uses: mamba-org/setup-micromamba@v2
      - run: rustup update stable
      # Network namespaces, loop devices and containers need root.
      - run: sudo --preserve-env env "PATH=$PATH" .ci/run --full ${{ matrix.part }}
      - if: failure()
        run: sudo chown -R "$USER" target
      - if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.part }}
          path: |
            target/integration/**/logs/*.log
            target/fuzz-corpus/*-crash-*
            target/fuzz-corpus/*-oom-*
            target/fuzz-corpus/*-timeout-*
