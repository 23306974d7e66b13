#!/usr/bin/env bash
# Runs the bundled workloads against `sakia dev`, so that an instrumented binary records a profile of them.
#
# Usage: train.sh BINARY [PORT_BASE]
#
# The compiler takes code that the profile never reaches for cold, so a new hot path needs a load here.
set -euo pipefail

sakia=$1
# The default avoids the ports of a developer's own cluster.
port_base=${2:-29000}
workloads=$(realpath "$(dirname "$0")/../../../perf/workloads")
scratch=$(mktemp -d)
cluster=
client=()

clean_up() {
    local status=$?
    [[ -z $cluster ]] || kill "$cluster" || true
    wait
    ((status == 0)) || tail -n 20 "$scratch/dev.log" "$scratch"/cluster/logs/* >&2 || true
    rm -rf "$scratch"
}
trap clean_up EXIT

# Starts a cluster with these options of `sakia dev`.
start() {
    # The loop below must not find the line of an earlier cluster.
    : > "$scratch/dev.log"
    "$sakia" dev --data "$scratch/cluster" --port-base "$port_base" "$@" > "$scratch/dev.log" 2>&1 &
    cluster=$!
    client=(--bootstrap-server "127.0.0.1:$((port_base + 92))")
    until grep -qx ready "$scratch/dev.log"; do
        kill -0 "$cluster" 2> /dev/null || exit 1
        sleep 1
    done
}

# A process writes its profile when it exits, unless it crashes. `sakia dev` reports a crash but keeps running.
stop() {
    kill "$cluster"
    wait "$cluster"
    cluster=
    if grep -q '; restart ' "$scratch/dev.log"; then
        exit 1
    fi
    rm -r "$scratch/cluster"
}

train() {
    echo "training with: $*"
    "$sakia" bench "$@" "${client[@]}" > /dev/null
}

direct=(--topic-config remote.wal.storage.enable=false)

# Most clusters have keyed records at a moderate rate, and consumer groups.
train_keyed() {
    local load=(e2e --rate 10MB/s --duration 5s --partitions 48 --keys zipf:100000 --group readers --verify)
    train "${load[@]}" "${direct[@]}"
    train "${load[@]}" --compression lz4 --compressibility 0.5
}

start
for workload in large-batches default-batches hundred-partitions many-partitions tiny-requests; do
    train produce --workload "$workloads/$workload.toml" --replication-factor 1 "${direct[@]}"
done
for codec in gzip snappy lz4 zstd; do
    train e2e --duration 2s --record-size 200B --compressibility 0.7 --compression "$codec" "${direct[@]}"
done
for workload in replicated-default replicated-large; do
    train e2e --workload "$workloads/$workload.toml" "${direct[@]}"
    train e2e --workload "$workloads/$workload.toml"
done
train_keyed
train consume --backlog 1GB --replication-factor 1 "${direct[@]}"
train produce --duration 20s --rate 10MB/s --record-size 200B --keys zipf:100000 "${direct[@]}" \
    --topic-config cleanup.policy=compact --topic-config segment.bytes=4000000
stop

start --secure --shards 2
client+=(--command-config "$scratch/cluster/secure/admin.properties")
train_keyed
stop
