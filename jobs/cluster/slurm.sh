#!/bin/bash
# A run as a SLURM job: sbatch jobs/cluster/slurm.sh my.yaml
# A sweep:              sbatch jobs/cluster/slurm.sh tune sweep.yaml
# Change the resources below, the Python environment, and RUN_DIR, which all nodes must share.
# It saves when it is cancelled, preempted or requeued. SLURM allows 30 s for that by default (KillWait).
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
# the other nodes train on if one dies
#SBATCH --no-kill
# keeps the log when the job is requeued
#SBATCH --open-mode=append
#SBATCH --signal=B:USR1@120
set -eu

# source /shared/ray_gossip/.venv/bin/activate
hash ray ray-gossip # fails at once without that environment
RUN_DIR=${RUN_DIR:-$HOME/runs/$SLURM_JOB_NAME-$SLURM_JOB_ID} # a requeued job keeps its id
ADDRESS=${ADDRESS:-$(hostname -I | cut -d " " -f 1)} # of the first node; if it has several, use the fast network
PORT=$((20000 + $$ % 5000 * 2))                      # differs for each attempt, because nodes may be shared
export RAY_ADDRESS=$ADDRESS:$PORT RAY_AUTH_MODE=token RAY_AUTH_TOKEN
RAY_AUTH_TOKEN=$(openssl rand -hex 32) # otherwise anybody who reaches this port can run programs as you
# Ray would count all CPUs of a node, not only those of this job.
export CPUS=${SLURM_CPUS_PER_TASK:-1}
ACTION=train
if [ "${1:-}" = tune ]; then
    ACTION=tune
    shift
fi

# SLURM may send SIGTERM to every process. Ray starts with it blocked, or it would kill the peers while they save.
start_ray() {
    exec python3 -c 'import os, signal, sys
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
os.execvp("ray", sys.argv[1:])' ray start --num-cpus="$CPUS" --block "$@" > /dev/null
}

# Runs Ray on a node, and repeats a start that fails. Only USR2 ends it: SLURM kills what a task leaves behind.
run_node() {
    unset SLURM_PROCID # otherwise Lightning's loggers on this node would write nothing
    trap '' TERM
    trap 'children=$(jobs -p); disown -a; kill -KILL $children 2> /dev/null || true; exit 0' USR2
    while true; do
        start_ray "$@" &
        wait $! || true
        sleep 2
    done
}

# With --no-kill, SLURM would let the job hold the other nodes after the first one has died with the driver.
requeue_if_head_dies() {
    local seen_at=""
    while sleep 5; do
        if timeout 5 bash -c ": < /dev/tcp/${RAY_ADDRESS%:*}/${RAY_ADDRESS##*:}" 2> /dev/null; then
            seen_at=$SECONDS
        elif [ -n "$seen_at" ] && [ $((SECONDS - seen_at)) -gt 30 ]; then
            scontrol requeue "$SLURM_JOB_ID" && return
        fi
    done
}

stop_ray() {
    if kill -USR2 "$workers" 2> /dev/null; then # srun passes it on, but would wait for a dead node
        timeout 5 tail --pid="$workers" --sleep-interval=0.1 -f /dev/null || true
    fi
    kill -USR2 "$head" 2> /dev/null && wait "$head" || true
    rm -rf "/tmp/ray-$$" 2> /dev/null || true
}

# Lets the traps run at once, which a command in the foreground would delay.
run_command() {
    "$@" &
    command=$!
    wait "$command"
}

# Waits until the current command has saved and ended. A second signal would make it end without saving.
stop_command() {
    trap '' TERM USR1
    kill -TERM "$command" 2> /dev/null && wait "$command"
}

head="" workers="" command=""
trap stop_ray EXIT
trap 'stop_command || true; exit 143' TERM
# SLURM sends USR1 two minutes before the time limit. The run then saves, and resumes when the job is requeued.
trap 'stop_command || true; scontrol requeue "$SLURM_JOB_ID"; exit 1' USR1

# Ray gets its own folder, because /tmp/ray may belong to another user.
run_node --head --node-ip-address="$ADDRESS" --port="$PORT" --ray-client-server-port=$((PORT + 1)) \
    --temp-dir="/tmp/ray-$$" --include-dashboard=false &
head=$!
if [ "$SLURM_NNODES" -gt 1 ]; then
    # srun kills its tasks at once if it gets SIGTERM, so it is no child of this script.
    # Since SLURM 22.05, it does not inherit the CPUs per task from sbatch, so these nodes would get only one.
    workers=$(
        setsid srun --nodes=$((SLURM_NNODES - 1)) --ntasks=$((SLURM_NNODES - 1)) --cpus-per-task="$CPUS" \
            --exclude="${SLURMD_NODENAME:-$(hostname)}" --no-kill --kill-on-bad-exit=0 --wait=0 \
            bash -c "$(declare -f start_ray run_node requeue_if_head_dies)
                requeue_if_head_dies & run_node --address=$RAY_ADDRESS" >&2 &
        echo $!
    )
fi

# Each attempt has a new process, because one that has reached a failed head cannot connect to the next.
until run_command timeout --kill-after=5 90 python -c 'import sys, time, ray
ray.init(log_to_driver=False)
while sum(node["Alive"] for node in ray.nodes()) < int(sys.argv[1]):
    time.sleep(1)' "$SLURM_NNODES" 2> /dev/null; do
    if [ "$SECONDS" -gt 600 ]; then
        echo "Ray has not started on all nodes within ten minutes: see its errors above" >&2
        exit 1
    fi
    sleep 1
done

# swarm.stop_s fits the two minutes of USR1, and overrides the value in your config.
# Lightning and Hugging Face scripts resume from their own checkpoints: see docs/integrations.md.
run_command ray-gossip "$ACTION" swarm.stop_s=90 "$@" --run-dir "$RUN_DIR" --resume
