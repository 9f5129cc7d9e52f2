# The runtime environment of every job here: ray job submit --runtime-env jobs/runtime_env.yaml --working-dir . -- ...
# The nodes must have ray_gossip installed. From a clone, its code is uploaded, and they need only its dependencies.
env_vars:
  RAY_JOB_STOP_SIGNAL: SIGINT # makes ray job stop graceful, like Ctrl-C
  RAY_JOB_STOP_WAIT_TIME_S: "60" # until Ray kills the job (default: 3 s); keep it above swarm.stop_s
  RAY_DEDUP_LOGS: "0" # Ray would merge the lines of different peers, which differ only in digits
excludes: # in addition to .gitignore
  - .git
  - .venv
  - venv
  - __pycache__
  - /runs/
  - /tests/
  - /benchmarks/
  - /docs/
  - "*.pt"
  - "*.secret"
