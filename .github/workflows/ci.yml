name: CI

on:
  push:
    branches: [main]
    tags: ["v*"]
  pull_request:
  # An advisory can appear without a commit.
  schedule:
    - cron: "17 5 * * *"

permissions:
  contents: read

env:
  # The oldest version that BBQ supports: `rust-version` in Cargo.toml. The stored profile, and so the
  # published binary's checksum, depends on the patch version too.
  RUSTUP_TOOLCHAIN: "1.100.1"
  CARGO_INCREMENTAL: "0"

jobs:
  advisories:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - run: make check-advisories

  linux:
    if: github.event_name != 'schedule'
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    # The tests install Debian's packages, and make network namespaces and FUSE mounts as root.
    container:
      image: rust:1.100-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          # The linters and the check of the stored samples compare with earlier commits.
          fetch-depth: 0
      - uses: actions/setup-go@v6
        with:
          go-version-file: tools/go.mod
          cache: false
      - uses: actions/setup-node@v6
        with:
          node-version: "26"
      - run: apt-get update && apt-get install --yes --no-install-recommends fuse3 iproute2 maven
      - uses: ./.github/actions/java
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
          micromamba-binary-path: /usr/local/bin/micromamba
      - name: Python 3.15, and GCC 16 with Debian's libraries
        run: |
          micromamba create --yes --prefix /opt/python --override-channels --channel conda-forge python=3.15 pip
          echo /opt/python/bin >>"$GITHUB_PATH"
          micromamba create --yes --prefix /opt/gcc --override-channels --channel conda-forge gxx_impl_linux-64=16
          for tool in cc gcc c++ g++; do
            printf '#!/bin/sh\nexec /opt/gcc/bin/x86_64-conda-linux-gnu-%s --sysroot=/ "$@"\n' "$tool" >"/usr/local/bin/$tool"
            chmod +x "/usr/local/bin/$tool"
          done
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component clippy,rustfmt
      # The checkout belongs to the runner's user.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: .ci/run

  macos:
    if: github.event_name != 'schedule'
    runs-on: macos-15
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - run: cargo test --locked --no-fail-fast --lib
      # Other tests of the suite read /proc.
      - run: cargo test --locked --test suite -- the_quick_start three_nodes_on_one_machine

  # The remaining jobs publish a tag; see docs/internals/releasing.md.
  server:
    if: github.ref_type == 'tag'
    # A profile is recorded by running the binary, so each architecture needs its own runner.
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: The tag and the repository match the sources
        run: tools/publish --check
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
          micromamba-binary-path: /usr/local/bin/micromamba
      - run: sudo apt-get update && sudo apt-get install --yes --no-install-recommends qemu-user
      - run: make release
      - name: The binary is the one that has passed the long runs
        if: runner.arch == 'X64'
        run: tools/long-runs check target/packages/bbq
      - run: make packages CLIENTS=
      - run: make test-packages
      - uses: actions/upload-artifact@v4
        with:
          name: server-${{ runner.arch }}
          path: target/packages/server
          if-no-files-found: error

  publish:
    needs: [advisories, linux, server]
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    permissions:
      contents: write
      packages: write
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - uses: actions/setup-node@v6
        with:
          node-version: "26"
      - uses: ./.github/actions/java
      - uses: docker/setup-qemu-action@v3
      - uses: docker/setup-buildx-action@v3
      - uses: actions/download-artifact@v5
        with:
          pattern: server-*
          merge-multiple: true
          path: target/packages/server
      - run: make client-packages
      - run: tools/publish target/packages
        env:
          GH_TOKEN: ${{ github.token }}
      - uses: actions/upload-artifact@v4
        with:
          name: release
          path: target/packages

  registries:
    needs: publish
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - uses: actions/download-artifact@v5
        with:
          name: release
          path: target/packages
      - run: tools/upload-clients target/packages
        env:
          CARGO_REGISTRY_TOKEN: ${{ secrets.CARGO_REGISTRY_TOKEN }}
          MAVEN_CENTRAL_TOKEN: ${{ secrets.MAVEN_CENTRAL_TOKEN }}
          MAVEN_CENTRAL_URL: ${{ secrets.MAVEN_CENTRAL_URL }}
          MAVEN_SIGNING_KEY: ${{ secrets.MAVEN_SIGNING_KEY }}
          NPM_TOKEN: ${{ secrets.NPM_TOKEN }}
          PYPI_TOKEN: ${{ secrets.PYPI_TOKEN }}
