#!/bin/bash
# A run as a SLURM job: sbatch jobs/cluster/slurm.sh my.yaml
# Change the resources below, the Python environment, and RUN_DIR, which all nodes must share.
# To stop it gracefully: scancel --batch --signal=TERM JOB. A plain scancel kills it after 30 s (KillWait), saved or not.
#SBATCH --job-name=gossip
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=1
#SBATCH --gpus-per-node=4
# 4 for each GPU; 8 or more if 0.1 billion parameters or more are averaged
#SBATCH --cpus-per-task=16
# all memory of the nodes: each peer needs 16 bytes or more per parameter for averaging, and SLURM's default may be small
#SBATCH --mem=0
#SBATCH --time=24:00:00
#SBATCH --requeue
# keeps the log when the job is requeued
#SBATCH --open-mode=append
#SBATCH --signal=B:USR1@120
set -eu

# source /shared/ray_gossip/.venv/bin/activate
RUN_DIR=${RUN_DIR:-$HOME/runs/$SLURM_JOB_NAME-$SLURM_JOB_ID} # a requeued job keeps its id
ADDRESS=${ADDRESS:-$(hostname -I | cut -d " " -f 1)} # of the first node; if it has several, use the fast network
PORT=$((20000 + $$ % 5000 * 2))                      # differs for each attempt, because nodes may be shared
export RAY_ADDRESS=$ADDRESS:$PORT RAY_AUTH_MODE=token RAY_AUTH_TOKEN
RAY_AUTH_TOKEN=$(openssl rand -hex 32) # otherwise anybody who reaches this port can run programs as you
# Ray would count all CPUs of a node, not only those of this job.
export CPUS=${SLURM_CPUS_PER_TASK:-1}
trap 'kill $(jobs -p) 2> /dev/null; wait; rm -rf "/tmp/ray-$$" || true' EXIT

# Ray gets its own folder, because /tmp/ray may belong to another user.
ray start --head --node-ip-address="$ADDRESS" --port="$PORT" --ray-client-server-port=$((PORT + 1)) \
    --num-cpus="$CPUS" --temp-dir="/tmp/ray-$$" --include-dashboard=false --block > /dev/null &
if [ "$SLURM_NNODES" -gt 1 ]; then
    # Since SLURM 22.05, srun does not inherit the CPUs per task from sbatch, so these nodes would get only one.
    # With SLURM_PROCID set, Lightning's loggers on these nodes would write nothing.
    srun --nodes=$((SLURM_NNODES - 1)) --ntasks=$((SLURM_NNODES - 1)) --exclude="${SLURMD_NODENAME:-$(hostname)}" \
        --cpus-per-task="$CPUS" \
        bash -c 'unset SLURM_PROCID
            until ray start --address="$RAY_ADDRESS" --num-cpus="$CPUS" --block > /dev/null; do sleep 2; done' &
fi
python - "$SLURM_NNODES" << 'WAIT'
import sys, time
import ray
deadline = time.monotonic() + 600
while True:
    try:
        if not ray.is_initialized():
            ray.init(logging_level="ERROR", log_to_driver=False)
        if sum(node["Alive"] for node in ray.nodes()) >= int(sys.argv[1]):
            break
    except (ConnectionError, RuntimeError):
        pass
    if time.monotonic() > deadline:
        sys.exit("Ray has not started on all nodes within ten minutes: look into /tmp/ray-*/session_latest/logs there")
    time.sleep(1)
WAIT

# SLURM sends USR1 two minutes before the time limit. The run then saves, and resumes when the job is requeued.
# Lightning and Hugging Face scripts resume from their own checkpoints: see docs/integrations.md.
ray-gossip train swarm.stop_s=90 "$@" --run-dir "$RUN_DIR" --resume &
driver=$!
trap 'kill -TERM "$driver"; wait "$driver" || true; scontrol requeue "$SLURM_JOB_ID"; exit 1' USR1
trap 'kill -TERM "$driver"; wait "$driver" || true; exit 143' TERM # scancel
wait "$driver"
