#!/usr/bin/env bash
# Replaces a broker or a controller whose local volumes were lost with their Kubernetes node. It deletes the pod and its
# volume claims, so that the pod starts with empty volumes on another node. It changes nothing if the node still exists,
# or if the cluster may need what the volumes held. See docs/operations/kubernetes.md.
#
# Usage: replace.sh NAMESPACE RELEASE POD [OPTION...]
#
# The options are passed to `sakia cluster health` in a broker's pod, such as `--command-config FILE`. Its user must
# be able to describe all topics. TIMEOUT (default 30m) limits each wait.
set -euo pipefail
shopt -s inherit_errexit

if (($# < 3)); then
    echo "usage: replace.sh NAMESPACE RELEASE POD [OPTION...]" >&2
    exit 2
fi
namespace=$1
release=app.kubernetes.io/name=sakia,app.kubernetes.io/instance=$2
pod=$3
health_options=("${@:4}")
timeout=${TIMEOUT:-30m}

kube() {
    kubectl --namespace "$namespace" "$@"
}

refuse() {
    echo "replace.sh: $pod was not replaced, because $*" >&2
    exit 1
}

# Refuses if a volume can be used on any Kubernetes node that exists.
check_volume_is_lost() {
    local selectors selector node
    selectors=$(kube get persistentvolume "$1" -o json | jq -r '
        .spec.nodeAffinity.required.nodeSelectorTerms[]?
        | [.matchExpressions[]? | select(.operator == "In") | "\(.key) in (\(.values | join(",")))"] | join(",")')
    # Without a term, the selector is empty, and matches every node.
    while read -r selector; do
        node=$(kube get nodes -l "$selector" -o json | jq -r '
            [.items[] | "\(any(.status.conditions[]?; .type == "Ready" and .status == "True")) \(.metadata.name)"]
            | max // empty')
        # A zone may have no node for a while, and its network volumes are still intact.
        if [[ -z $node ]] && ! tr , '\n' <<< "$selector" | grep ' in (' | grep -Eqv '(zone|region) in \('; then
            refuse "its volume $1 is not local to a node. The pod starts when its zone has a node with room."
        fi
        case $node in
            true*) refuse "the node ${node#* } is alive and can use its volume $1" ;;
            false*) refuse "the node ${node#* } may come back with its volume $1." \
                "If the machine is gone for good, run: kubectl delete node ${node#* }" ;;
        esac
    done <<< "$selectors"
}

# Refuses unless the cluster has noticed the loss, and works without the lost node.
check_cluster_can_spare_it() {
    local broker health blockers
    broker=$(jq -r --arg pod "$pod" '
        [.items[] | select(any(.status.conditions[]?; .type == "Ready" and .status == "True")) | .metadata
            | select(.labels["app.kubernetes.io/component"] == "broker" and .name != $pod)][0].name // empty
        ' <<< "$pods")
    [[ -n $broker ]] || refuse "no other broker is ready. See docs/operations/restore.md if all volumes are lost."
    # The exit code is not 0, because the cluster is at least degraded.
    health=$(kube exec "$broker" -c sakia -- sakia cluster health --json "${health_options[@]}") || true
    [[ $(jq 'has("findings")' <<< "$health") == true ]] || refuse "the health check in $broker failed. $health"

    # A dead broker that is not fenced yet is unreachable, and its partitions are not yet reported as offline.
    blockers=$(jq -r '
        .findings[]
        | select(.check | IN("no_broker", "no_controller", "offline_partitions", "lost_wal_objects",
            "blocked_backfills", "unreachable_brokers", "unlisted_partitions", "unchecked"))
        | "  \(.check): \(.affected[:10] | join(", "))"' <<< "$health")
    [[ -z $blockers ]] || refuse "the cluster may need its volumes. Run sakia cluster health for the fixes of:" \
        $'\n'"$blockers"
    jq -e --arg node "$role ${pod##*-}" '
        any(.findings[]; (.check | IN("fenced_brokers", "lagging_voters")) and any(.affected[]; . == $node))
        ' <<< "$health" > /dev/null ||
        refuse "the cluster does not report $role ${pod##*-} as down. If it has just stopped, try again in a minute."
}

pods=$(kube get pods -l "$release,app.kubernetes.io/component in (broker,controller)" -o json)
manifest=$(jq --arg pod "$pod" '.items[] | select(.metadata.name == $pod)' <<< "$pods")
if [[ -z $manifest ]]; then
    echo "replace.sh: the release $2 in namespace $namespace has no broker or controller $pod" >&2
    exit 2
fi
role=$(jq -r '.metadata.labels["app.kubernetes.io/component"]' <<< "$manifest")
mapfile -t claims < <(jq -r '.spec.volumes[].persistentVolumeClaim.claimName // empty' <<< "$manifest")
volumes=$(kube get persistentvolumeclaims "${claims[@]}" -o json | jq -r '(.items // [.])[].spec.volumeName // empty')
[[ -n $volumes ]] || refuse "it has no volume. It starts when a Kubernetes node in its zone has room and free volumes."
for volume in $volumes; do
    check_volume_is_lost "$volume"
done
check_cluster_can_spare_it

echo "deleting $pod and its claims ${claims[*]}"
kube delete persistentvolumeclaims "${claims[@]}" --wait=false > /dev/null
# No kubelet is left that could confirm the deletion.
kube delete pod "$pod" --force --ignore-not-found > /dev/null
echo "waiting for $pod to start on a Kubernetes node in its zone that has free volumes"
kube wait "pod/$pod" --for create --timeout "$timeout" > /dev/null
kube wait "pod/$pod" --for condition=Ready --timeout "$timeout" > /dev/null
echo "$pod is ready; sakia cluster health --wait returns when it has caught up"
