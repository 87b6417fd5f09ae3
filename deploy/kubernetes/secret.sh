#!/bin/sh
# secret.sh DIR: creates or updates the Secret of cluster.yaml from the output of `raft-rocks-ctl certs`.
# The keys of the authority and of the operators stay out of it.
set -eu
cd "${1:?usage: secret.sh DIR}"

# shellcheck disable=SC2046
kubectl create secret generic db-certs $(printf -- '--from-file=%s ' ca.pem node-*) \
    --dry-run=client --output yaml | kubectl apply --filename -
