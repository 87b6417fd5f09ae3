# Three nodes of raft-rocks-server. docs/cluster/runbook.md has the commands for this file, and
# `make kubernetes` tests both. Replace only the image, here and in init.yaml. It needs sh, tar,
# raft-rocks-server and raft-rocks-ctl.

# Gives each node its name, such as db-2.db.
apiVersion: v1
kind: Service
metadata:
  name: db
spec:
  selector: { app: db }
  clusterIP: None
  # A node becomes ready only after the others have reached it by its name.
  publishNotReadyAddresses: true
  ports:
    - { name: peer, port: 7482 }
---
# Leads the clients to the ready nodes.
apiVersion: v1
kind: Service
metadata:
  name: db-clients
spec:
  selector: { app: db }
  ipFamilyPolicy: PreferDualStack
  ports:
    - { name: redis, port: 7481 }
---
# Clients are not authenticated, and can change the data and the members. The probes need no rule,
# because a pod's own machine always reaches it. The network plugin has to enforce policies.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: db
spec:
  podSelector:
    matchLabels: { app: db }
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector: { matchLabels: { app: db } }
      ports: [{ port: 7482 }]
    - from:
        - podSelector: { matchLabels: { db-client: "true" } }
        # In another namespace, both the pod and its namespace need the label.
        - podSelector: { matchLabels: { db-client: "true" } }
          namespaceSelector: { matchLabels: { db-client: "true" } }
      ports: [{ port: 7481 }, { port: 7482 }, { port: 7483 }]
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: db
spec:
  serviceName: db
  replicas: 3
  ordinals: { start: 1 }
  # The first pod is not ready without a majority, so the others must not wait for it.
  podManagementPolicy: Parallel
  # A rolling update would stop a further pod while one is down. restart.sh asks the cluster first.
  updateStrategy: { type: OnDelete }
  # The data outlasts a scaling to zero, and the deletion of this object.
  persistentVolumeClaimRetentionPolicy: { whenScaled: Retain, whenDeleted: Retain }
  selector:
    matchLabels: { app: db }
  template:
    metadata:
      labels: { app: db }
    spec:
      securityContext: { runAsNonRoot: true, runAsUser: 7482, runAsGroup: 7482, fsGroup: 7482 }
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 60
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: DoNotSchedule
          labelSelector:
            matchLabels: { app: db }
      containers:
        - name: db
          image: registry.example/raft-rocks-server:1
          # With HOLD=2, pod 2 starts no node, so that the tool can work on its volume.
          command:
            - sh
            - -c
            - |
              # [::] serves both IP families, but a kernel without IPv6 cannot bind it.
              [ -e /proc/net/if_inet6 ] ||
                set -- --listen 0.0.0.0:7481 --peer-listen 0.0.0.0:7482 --http-listen 0.0.0.0:7483
              [ "$HOLD" = "$RAFT_ROCKS_NUMBER" ] || exec raft-rocks-server "$@"
              trap exit TERM
              while sleep 1; do :; done
          env:
            - name: RAFT_ROCKS_NUMBER
              valueFrom:
                fieldRef: { fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']" }
            - { name: RAFT_ROCKS_JOIN, value: "db-1.db:7482,db-2.db:7482,db-3.db:7482" }
            - { name: RAFT_ROCKS_ADVERTISE, value: "db-$(RAFT_ROCKS_NUMBER).db:7482" }
            - { name: RAFT_ROCKS_CLIENT_ADVERTISE, value: "db-$(RAFT_ROCKS_NUMBER).db:7481" }
            - { name: RAFT_ROCKS_HTTP_ADVERTISE, value: "db-$(RAFT_ROCKS_NUMBER).db:7483" }
            - { name: RAFT_ROCKS_LISTEN, value: "[::]:7481" }
            - { name: RAFT_ROCKS_PEER_LISTEN, value: "[::]:7482" }
            - { name: RAFT_ROCKS_HTTP_LISTEN, value: "[::]:7483" }
            - { name: RAFT_ROCKS_INSECURE_CLIENTS, value: "true" }
            # A folder of the volume, so that it can be moved aside.
            - { name: RAFT_ROCKS_DIR, value: /mnt/data/store }
            # The tool reads these three variables too.
            - { name: RAFT_ROCKS_TLS_CA, value: /mnt/certs/ca.pem }
            - { name: RAFT_ROCKS_TLS_CERT, value: "/mnt/certs/node-$(RAFT_ROCKS_NUMBER).pem" }
            - { name: RAFT_ROCKS_TLS_KEY, value: "/mnt/certs/node-$(RAFT_ROCKS_NUMBER).key" }
          ports:
            - { name: redis, containerPort: 7481 }
            - { name: peer, containerPort: 7482 }
            - { name: http, containerPort: 7483 }
          # There is no liveness probe. A node exits by itself after a failure, and the restart of a
          # busy or waiting one could stop the majority.
          readinessProbe:
            httpGet: { path: /readyz, port: 7483 }
            periodSeconds: 2
            timeoutSeconds: 5
          volumeMounts:
            - { name: data, mountPath: /mnt/data }
            # With subPath, renewed certificates would not arrive.
            - { name: certs, mountPath: /mnt/certs, readOnly: true }
      volumes:
        - name: certs
          secret: { secretName: db-certs, defaultMode: 0440 }
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: { storage: 10Gi }
---
# The drain of a machine evicts a pod only while all others are ready.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: db
spec:
  maxUnavailable: 1
  selector:
    matchLabels: { app: db }
