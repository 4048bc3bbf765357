# For a tag vVERSION: builds the artifacts, installs and uses them on another distribution, and attaches them to a draft release.
name: release
on:
  push:
    tags: ["v*"]
permissions:
  contents: read
defaults:
  run:
    shell: bash
env:
  # A missing tool fails the run instead of omitting an artifact.
  REQUIRE_TOOLS: 1
jobs:
  version:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      version: ${{ steps.version.outputs.version }}
    steps:
      - uses: actions/checkout@v4
      - id: version
        name: Compare the tag with Cargo.toml
        run: |
          deploy/version --check
          version=$(deploy/version)
          if [ "$GITHUB_REF_NAME" != "v$version" ]; then
            echo "the tag is $GITHUB_REF_NAME, and Cargo.toml has the version $version" >&2
            exit 1
          fi
          echo "version=$version" >>"$GITHUB_OUTPUT"

  dist:
    needs: version
    runs-on: ubuntu-24.04
    # A binary that is linked against the runner's newer glibc would not start on Debian 12.
    container: rust:1.100-bookworm
    timeout-minutes: 120
    steps:
      - run: apt-get update && apt-get install --yes --no-install-recommends dpkg-dev python3-venv
      - run: rustup component add llvm-tools
      - uses: actions/checkout@v4
      # The checkout belongs to another user than the container's. The binary and the archives take the commit and its time from Git.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/setup-node@v4
        with:
          node-version: 26
      - run: make dist
      - uses: actions/upload-artifact@v4
        with:
          name: dist
          path: target/dist
          if-no-files-found: error

  install:
    needs: dist
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
        with:
          # The upgrade test reads the package files of the last release.
          fetch-depth: 0
      - uses: dtolnay/rust-toolchain@stable
        with:
          components: rustfmt, clippy
      - uses: actions/setup-node@v4
        with:
          node-version: 26
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      # Otherwise tools/install-tools compiles it.
      - uses: taiki-e/install-action@v2
        with:
          tool: cargo-nextest
      - run: make tools
      - uses: actions/download-artifact@v4
        with:
          name: dist
          path: ${{ runner.temp }}/dist
      - run: QUORATE_DIST="$RUNNER_TEMP/dist" .venv/bin/pytest -q tests/deploy/test_dist.py

  # The image is built and checked, but not pushed.
  image:
    needs: version
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    env:
      VERSION: ${{ needs.version.outputs.version }}
    steps:
      - uses: actions/checkout@v4
      - run: docker build -f deploy/container/Dockerfile --build-arg QUORATE_COMMIT="${GITHUB_SHA:0:10}" -t "quorate:$VERSION" .
      - name: Check the version of the binary and the label
        run: |
          test "$(docker run --rm "quorate:$VERSION" --version)" = "quorate $VERSION (${GITHUB_SHA:0:10})"
          test "$(docker inspect --format '{{ index .Config.Labels "org.opencontainers.image.version" }}' "quorate:$VERSION")" = "$VERSION"

  draft:
    needs: [version, install, image]
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      contents: write
    env:
      GH_TOKEN: ${{ github.token }}
      GH_REPO: ${{ github.repository }}
      VERSION: ${{ needs.version.outputs.version }}
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: dist
          path: dist
      - working-directory: dist
        run: |
          sha256sum --check SHA256SUMS
          gh release create "$GITHUB_REF_NAME" --draft --verify-tag --title "Quorate $VERSION" --notes "See CHANGELOG.md." -- *
