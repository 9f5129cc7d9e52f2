#!/bin/sh
# Starts a Ray cluster on this machine as the README does, and submits its job. `make oldest` and `make newest` run it.
# Run it in a folder that holds jobs/ and configs/, with `ray` on the PATH and a HOME that it may write to.
set -eu

# Otherwise the head would listen on all interfaces, and ask the metadata addresses of cloud providers.
export RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER=0 RAY_USAGE_STATS_ENABLED=0 RAY_USAGE_STATS_REPORT_URL=none://
test -e "$HOME/ray_bootstrap_config.yaml" || echo '{}' > "$HOME/ray_bootstrap_config.yaml"
unset RAY_ADDRESS RAY_API_SERVER_ADDRESS

export RAY_AUTH_MODE=token
if ray --help | grep -q get-auth-token; then # old versions have no tokens
    ray get-auth-token --generate > /dev/null
fi

# Another Ray may hold the usual ports.
read -r gcs dashboard agent client <<PORTS
$(python -c 'import socket; print(*(each.getsockname()[1] for each in [socket.create_server(("127.0.0.1", 0)) for _ in range(4)]))')
PORTS
log=$HOME/head.log
: > "$log"
PYTHONUNBUFFERED=1 ray start --head --block --port="$gcs" --dashboard-port="$dashboard" \
    --dashboard-agent-listen-port="$agent" --ray-client-server-port="$client" >> "$log" 2>&1 &
head=$!
trap 'kill "$head" && wait "$head" || true' EXIT
trap 'exit 1' INT TERM
until grep -q "Ray runtime started" "$log"; do
    kill -0 "$head" 2> /dev/null || { cat "$log"; exit 1; }
    sleep 1
done

ray job submit --address "http://127.0.0.1:$dashboard" --working-dir . --runtime-env jobs/runtime_env.yaml -- \
    python jobs/train.py configs/quickstart.yaml "$@"
