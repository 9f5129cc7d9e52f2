"""The state of a run and the files that record it. Peers report, and only the driver writes.

It runs in the driver.

    <run_dir>/
      config.yaml       the resolved config
      events.jsonl      every record, one JSON object a line, in the order of arrival
      state.json        the state of a long run, so that readers can skip most of its events
      peer-00/ ...      TensorBoard, a run for each of the first peers: `curves` lists the tags
      swarm/            TensorBoard, the swarm: means and extremes, consensus distance, the row of HParams
      summary.json      the results, written at the end

`observer` owns the current state of a run. `state` folds records into it, `diagnostics` warns of problems,
`slow_peers` names those, `shared_links` advises one peer for each node, and `recovery` follows injected faults.
`curves` and `summary` read the state. Only `run_log` writes to the disk.
"""
