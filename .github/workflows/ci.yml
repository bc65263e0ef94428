# Runs all test tiers on each push. A tag such as v0.5.0 also publishes the release artifacts and the manual.
# `make check` lints this file, but it has not run on GitHub yet. See src/docs/internals/releasing.md.
name: CI

on: [push, pull_request]

permissions:
  contents: read

jobs:
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    # The artifacts need the C library of this Debian release. The system tests mount disks and start containers,
    # whose overlay file systems cannot be stored on that of this container.
    container:
      image: rust:1.100-bookworm
      options: --privileged --init
      volumes: [/tmp, /var/tmp, /var/lib/containers]
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Check the tag
        if: github.ref_type == 'tag'
        run: grep -Fx "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
          environment-name: toolchains
          create-args: gxx=16 nodejs=26 python=3.15
      - name: Prepare the container
        run: |
          git config --global --add safe.directory "$PWD"
          rustup component add clippy rustfmt
          echo "$MAMBA_ROOT_PREFIX/envs/toolchains/bin" >>"$GITHUB_PATH"
      - run: .ci/run
      - if: github.ref_type == 'tag'
        run: make release book ARCH='x86_64 aarch64'
      - if: github.ref_type == 'tag'
        uses: actions/upload-artifact@v4
        with:
          name: dist
          path: target/dist
          if-no-files-found: error
      - if: github.ref_type == 'tag'
        uses: actions/upload-pages-artifact@v4
        with:
          path: target/book

  # Only this job can write, and it runs no code of the project or its dependencies.
  publish:
    if: github.ref_type == 'tag'
    needs: build
    runs-on: ubuntu-24.04
    environment: github-pages
    permissions:
      attestations: write
      contents: write
      id-token: write
      pages: write
    steps:
      - uses: actions/download-artifact@v5
        with:
          name: dist
          path: dist
      - uses: actions/attest-build-provenance@v3
        with:
          subject-checksums: dist/SHA256SUMS
      - name: Publish the artifacts
        env:
          GH_REPO: ${{ github.repository }}
          GH_TOKEN: ${{ github.token }}
        run: gh release create "$GITHUB_REF_NAME" dist/* --verify-tag --notes "See CHANGELOG.md for the changes."
      - uses: actions/deploy-pages@v4
