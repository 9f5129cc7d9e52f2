name: slow tests

on:
  schedule:
    - cron: "43 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  test-slow:
    runs-on: ubuntu-latest
    timeout-minutes: 120
    strategy:
      fail-fast: false
      matrix:
        tier: [unit, swarm, job] # together, all of `make test-slow`
    steps:
      - uses: actions/checkout@v4
      - run: make ${{ matrix.tier }} WHICH=slow

  # The GPU check must work before anybody spends GPU time on it.
  simulated-gpu:
    runs-on: ubuntu-latest
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
      - run: make test-gpu DEVICE=simulated

  search:
    runs-on: ubuntu-latest
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v4
      - run: make search
      - uses: actions/upload-artifact@v4
        if: failure()
        with:
          name: search-logs
          path: build/search/

  # These tests need root for their namespaces, so the job above skips them.
  slurm:
    runs-on: ubuntu-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
      - run: sudo apt-get update
      - run: sudo apt-get install --yes --no-install-recommends slurmctld slurmd slurm-client munge iproute2
      - run: make setup
      - name: Fail if the tests would be skipped
        run: sudo .venv/bin/python -c 'from tests.job.slurm_cluster import why_unavailable; exit(why_unavailable() or 0)'
      - run: sudo .venv/bin/python -m pytest tests/job/test_slurm.py
