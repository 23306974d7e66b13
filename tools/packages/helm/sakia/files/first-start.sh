#!/bin/sh
# Waits until a controller is ready, and then sets a variable in a ConfigMap to false. See templates/first-start.yaml.
#
# Usage: first-start.sh NAMESPACE CONFIGMAP VARIABLE STATEFULSET...
set -eu

namespace=$1
config_map=$2
variable=$3
shift 3
account=/var/run/secrets/kubernetes.io/serviceaccount

request() {
    path=$1
    shift
    curl --fail --silent --show-error --max-time 10 --cacert "$account/ca.crt" \
        --header "Authorization: Bearer $(cat "$account/token")" "$@" "https://kubernetes.default.svc/$path"
}

has_ready_pod() {
    for stateful_set; do
        request "apis/apps/v1/namespaces/$namespace/statefulsets/$stateful_set" || true
    done | grep '"readyReplicas": *[1-9]' > /dev/null
}

withdraw() {
    request "api/v1/namespaces/$namespace/configmaps/$config_map" --request PATCH --output /dev/null \
        --header 'Content-Type: application/merge-patch+json' --data "{\"data\": {\"$variable\": \"false\"}}"
}

echo "waiting for the controllers to found the cluster"
until has_ready_pod "$@" && withdraw; do
    sleep 2
done
echo "the cluster exists, and the controllers can found no other; the next helm upgrade removes this pod"
exec sleep infinity
