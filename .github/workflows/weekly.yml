name: Weekly

on:
  schedule:
    - cron: "23 2 * * 6"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  long:
    name: make ${{ matrix.target }}
    strategy:
      fail-fast: false
      matrix:
        target: [test-full, test-with PROGRAM=newest, soak]
    runs-on: ubuntu-latest
    timeout-minutes: 240
    # The same container as in ci.yml.
    container:
      image: python:3.14-bookworm
      options: --privileged --init --volume /dev:/dev
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
      # Without quotes, because a target may have a variable.
      - run: .ci/weekly $TARGET
        env:
          TARGET: ${{ matrix.target }}
      - name: Keep the output of the soak's failures
        if: failure() && matrix.target == 'soak'
        uses: actions/upload-artifact@v4
        with:
          name: soak
          path: |
            build/soak
            build/linearizable
