# Builds a tag's files, and attaches them to a draft release for a maintainer to publish.
name: release
on:
  push:
    tags: ["v*"]
permissions:
  contents: write
jobs:
  build:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v4
        with: { persist-credentials: false }
      - run: rustup update stable && rustup target add aarch64-unknown-linux-gnu && cargo install --locked cargo-deb
      - run: sudo apt-get update && sudo apt-get install -y --no-install-recommends binutils-aarch64-linux-gnu qemu-user
      - name: Build against the oldest glibc that the binaries are to run on
        run: |
          docker run --rm -v "$PWD:/source:ro" -v "$RUNNER_TEMP/target:/target" -v "$(rustc --print sysroot):/rust:ro" \
            -e CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER=aarch64-linux-gnu-gcc -w /source buildpack-deps:jammy \
            sh -ec 'apt-get update
              apt-get install -y --no-install-recommends gcc-aarch64-linux-gnu libc6-dev-arm64-cross
              for machine in x86_64 aarch64; do
                PATH=/rust/bin:$PATH cargo build --locked --profile dist --bins \
                  --target $machine-unknown-linux-gnu --target-dir /target
              done'
      # Those of a cross compiler get no security updates.
      - name: Fetch the libraries of the arm64 image
        run: |
          mkdir "$RUNNER_TEMP/arm64"
          docker export "$(docker create --platform linux/arm64 ubuntu:24.04)" |
            tar -x -C "$RUNNER_TEMP/arm64" usr/lib/aarch64-linux-gnu
      - run: deploy/release release "$RUNNER_TEMP"/target/{x86_64,aarch64}-unknown-linux-gnu/dist/quorate
        env:
          QEMU_LD_PREFIX: ${{ runner.temp }}/arm64
      - run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes "See CHANGELOG.md." release/*
        env:
          GH_TOKEN: ${{ github.token }}
