#!/usr/bin/env bash
# Restarts the nodes of a Helm release that do not run its latest settings, one at a time. It is safe to run it again
# after an interruption.
#
# Usage: restart.sh NAMESPACE RELEASE [OPTION...]
#
# The options are passed to `sakia cluster health` in a broker's pod, such as `--command-config FILE`. TIMEOUT (default
# 30m) limits each wait.
set -euo pipefail
shopt -s inherit_errexit

if (($# < 2)); then
    echo "usage: restart.sh NAMESPACE RELEASE [OPTION...]" >&2
    exit 2
fi
namespace=$1
release=app.kubernetes.io/name=sakia,app.kubernetes.io/instance=$2
health_options=("${@:3}")
timeout=${TIMEOUT:-30m}

kube() {
    kubectl --namespace "$namespace" "$@"
}

# Prints the pods of a role whose revision is not that of their StatefulSet.
outdated_pods() {
    local selector=$release,app.kubernetes.io/component=$1 revisions
    revisions=$(kube get statefulsets -l "$selector" -o 'jsonpath={.items[*].status.updateRevision}')
    kube get pods -l "$selector,controller-revision-hash notin (${revisions// /,})" -o name
}

is_ready() {
    [[ $(kube get "$1" -o 'jsonpath={.status.conditions[?(@.type=="Ready")].status}') == True ]]
}

wait_until_healthy() {
    local nodes="$release,app.kubernetes.io/component in (broker,controller)" broker
    kube wait pods -l "$nodes" --for condition=Ready --timeout "$timeout" > /dev/null
    broker=$(kube get pods -l "$release,app.kubernetes.io/component=broker" -o 'jsonpath={.items[0].metadata.name}')
    kube exec "$broker" -c sakia -- sakia cluster health --wait --timeout "$timeout" "${health_options[@]}"
}

restart() {
    echo "restarting $1"
    kube delete "$1" > /dev/null
    kube wait "$1" --for create --timeout "$timeout" > /dev/null
}

# Right after an upgrade, the status of a StatefulSet can still describe its previous revision.
sets=$(kube get statefulsets -l "$release" -o 'jsonpath={range .items[*]}{.metadata.name}={.metadata.generation} {end}')
if [[ -z $sets ]]; then
    echo "restart.sh: namespace $namespace has no release $2" >&2
    exit 2
fi
for set in $sets; do
    kube wait "statefulset/${set%=*}" --for "jsonpath={.status.observedGeneration}=${set#*=}" > /dev/null
done

pods=$(outdated_pods controller && outdated_pods broker)
# A pod that is not ready may need the new settings to start, so it cannot wait for a healthy cluster.
ready_pods=()
for pod in $pods; do
    if is_ready "$pod"; then
        ready_pods+=("$pod")
    else
        restart "$pod"
    fi
done
for pod in "${ready_pods[@]}"; do
    wait_until_healthy
    restart "$pod"
done
wait_until_healthy
echo "all pods run the latest settings"
