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
      - run: rustup update stable && cargo install --locked cargo-deb
      - name: Build against the oldest glibc that the binary is to run on
        run: |
          docker run --rm -v "$PWD:/source:ro" -v "$RUNNER_TEMP/target:/target" -v "$(rustc --print sysroot):/rust:ro" \
            -w /source buildpack-deps:jammy \
            sh -ec 'for name in quorate quorate-chaos; do
              PATH=/rust/bin:$PATH cargo build --locked --profile dist -p $name --bin $name --target-dir /target; done'
      - run: deploy/release release "$RUNNER_TEMP/target/dist/quorate"
      - run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes "See CHANGELOG.md." release/*
        env:
          GH_TOKEN: ${{ github.token }}
