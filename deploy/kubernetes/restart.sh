#!/bin/sh
# Restarts the pods of cluster.yaml one by one, which gives them the current template. It stops at
# the first step that fails, and can be repeated.
#
# TIMEOUT (600) limits each wait, in seconds. PAUSE (30) outlasts the caches of names.
set -eu
timeout=${TIMEOUT:-600}

# A pod that is not ready comes first, because the others cannot stop without it.
readiness='.status.conditions[?(@.type=="Ready")].status'
pods=$(kubectl get pods --selector app=db --sort-by "$readiness" --output name)

for pod in $pods; do
    kubectl exec statefulset/db -- raft-rocks-ctl ok-to-stop "${pod##*-}" --wait --timeout "$timeout"

    # This returns once the old process has ended. Until then, it would pass for the new one.
    kubectl delete "$pod"
    kubectl wait "$pod" --for create --timeout "${timeout}s"
    kubectl wait "$pod" --for condition=Ready --timeout "${timeout}s"
    sleep "${PAUSE:-30}"
done
