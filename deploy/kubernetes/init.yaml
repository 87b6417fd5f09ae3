# Creates the cluster of cluster.yaml. Apply it once, and never for a restore: after the loss of all
# volumes, it would create a cluster without the data.
apiVersion: batch/v1
kind: Job
metadata:
  name: db-init
spec:
  template:
    metadata:
      labels: { db-client: "true" }
    spec:
      restartPolicy: OnFailure
      securityContext: { runAsNonRoot: true, runAsUser: 7482, runAsGroup: 7482, fsGroup: 7482 }
      automountServiceAccountToken: false
      containers:
        - name: init
          image: registry.example/raft-rocks-server:1
          command: [raft-rocks-ctl, init, --node, "db-1.db:7482", --timeout, "300"]
          env:
            - { name: RAFT_ROCKS_TLS_CA, value: /mnt/certs/ca.pem }
            - { name: RAFT_ROCKS_TLS_CERT, value: /mnt/certs/node-1.pem }
            - { name: RAFT_ROCKS_TLS_KEY, value: /mnt/certs/node-1.key }
          volumeMounts:
            - { name: certs, mountPath: /mnt/certs, readOnly: true }
      volumes:
        - name: certs
          secret: { secretName: db-certs, defaultMode: 0440 }
