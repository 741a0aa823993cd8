# The machine on which the other workflows call make. All else is in the Makefile, so it runs anywhere.
name: make

on:
  workflow_call:
    inputs:
      goals:
        description: The arguments of make.
        type: string
        required: true
      runner:
        type: string
        default: ubuntu-24.04
      artifact:
        description: The name under which the files of `make dist` are kept.
        type: string
        default: ""

permissions:
  contents: read

jobs:
  make:
    name: make ${{ inputs.goals }}
    runs-on: ${{ inputs.runner }}
    timeout-minutes: 330
    container:
      # The compiler of tuning/branches, on the oldest Debian for which the packages are made.
      image: rust:1.100.1-bookworm
      # Tests need namespaces, loop devices and io_uring, and a temporary directory that is no overlay.
      options: --privileged --init --volume /tmp
    env:
      XDG_CACHE_HOME: /var/cache
      CARGO_TARGET_DIR: /var/cache/haypile/target
      # The checkout belongs to the runner's user, and make runs as root.
      GIT_CONFIG_COUNT: "1"
      GIT_CONFIG_KEY_0: safe.directory
      GIT_CONFIG_VALUE_0: "*"
    steps:
      - uses: actions/checkout@v5
        with:
          # Tests build earlier releases.
          fetch-depth: 0
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
          generate-run-shell: false
      # A release is built from nothing.
      - if: inputs.artifact == ''
        uses: actions/cache@v4
        with:
          path: /var/cache/haypile
          key: ${{ runner.arch }}-${{ hashFiles('Cargo.lock', '.ci/rocksdb', '.github/workflows/make.yml') }}-${{ inputs.goals }}
      - run: make ${{ inputs.goals }}
      - if: inputs.artifact != ''
        uses: actions/upload-artifact@v4
        with:
          name: ${{ inputs.artifact }}
          path: /var/cache/haypile/target/dist
          if-no-files-found: error
      # The case that `make sim` has shrunk, or the input that a fuzzer has found.
      - if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: failure of ${{ inputs.goals }} on ${{ runner.arch }}
          path: |
            /var/cache/haypile/target/tmp/*.txt
            tests/fuzz/artifacts
          if-no-files-found: ignore
