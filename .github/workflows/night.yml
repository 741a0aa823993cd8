name: Each night

on:
  schedule:
    - cron: "23 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  night:
    strategy:
      fail-fast: false
      matrix:
        goals: [test-long, sim SECONDS=7200 RELEASE=1, fuzz, audit]
    uses: ./.github/workflows/make.yml
    with:
      goals: ${{ matrix.goals }}
