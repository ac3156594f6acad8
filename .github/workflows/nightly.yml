name: Nightly
on:
  schedule:
    - cron: "17 1 * * *"
  workflow_dispatch:
permissions:
  contents: read
concurrency: nightly
jobs:
  nightly:
    # Debian 12, as root, with rustup, Node.js 26 and micromamba. Hosted runners have another system, and stop after six hours.
    runs-on: [self-hosted, linux, x64]
    timeout-minutes: 1380
    steps:
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0
          persist-credentials: false
      - run: rustup toolchain install
      - run: chaos/nightly.sh
      - if: failure()
        uses: actions/upload-artifact@v6
        with:
          name: logs
          path: target/nightly
