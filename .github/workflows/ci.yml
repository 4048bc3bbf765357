name: ci
on:
  push:
  pull_request:
  # These two also run the extended tests.
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:
jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    env:
      # A missing tool fails the run instead of skipping a check.
      REQUIRE_TOOLS: 1
    steps:
      - uses: actions/checkout@v4
        with:
          # The upgrade tests of the Helm chart read released commits.
          fetch-depth: 0
      - uses: dtolnay/rust-toolchain@stable
        with:
          components: rustfmt, clippy
      - uses: actions/setup-node@v4
        with:
          node-version: 26
      # tools/install-tools uses it to fetch newer Redis versions, Valkey, SeaweedFS, Helm, cargo-deny and actionlint.
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      # Otherwise tools/install-tools compiles it.
      - uses: taiki-e/install-action@v2
        with:
          tool: cargo-nextest
      # Keeps the compiled dependencies.
      - uses: Swatinem/rust-cache@v2
      - run: .ci/run
      - if: ${{ !cancelled() && (github.event_name == 'schedule' || github.event_name == 'workflow_dispatch') }}
        run: .ci/run test-extended
