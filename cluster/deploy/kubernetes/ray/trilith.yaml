apiVersion: ray.io/v1
kind: RayCluster
metadata: {name: shop}
spec:
  headGroupSpec:
    rayStartParams: {}
    template:
      metadata:
        labels: {app.kubernetes.io/part-of: shop}
        annotations: {cluster-autoscaler.kubernetes.io/safe-to-evict: "false"}    # the job stops with this pod
      spec:
        terminationGracePeriodSeconds: 90    # serve.notice + serve.grace + one minute for a slow store
        automountServiceAccountToken: false
        enableServiceLinks: false
        securityContext: &user
          runAsNonRoot: true
          runAsUser: 10001
          runAsGroup: 10001
          fsGroup: 10001
          fsGroupChangePolicy: OnRootMismatch
          seccompProfile: {type: RuntimeDefault}
        containers:
          - name: ray
            image: trilith-shop
            # KubeRay does not modify a command that contains `ray start`. The job starts with the head and stops gracefully on SIGTERM.
            # The head's one CPU is for the coordinator and the events service, whose volume only this pod mounts.
            command: [bash, -c]
            args:
              - >-
                ray start --head --port=6379 --num-cpus=1 --object-store-memory=100000000
                --metrics-export-port=8070 --include-dashboard=false --disable-usage-stats
                && exec trilith serve /etc/trilith/job.yaml --cluster auto --plain
            ports:
              - {name: gcs-server, containerPort: 6379}
              - {name: grpc-events, containerPort: 8600}
              - &metrics {name: metrics, containerPort: 8070}    # Ray's metrics need EXTRAS=dashboard. KubeRay's default port is taken by serve.http.
            # Ray rejects clients without this token.
            env: &env
              - {name: RAY_AUTH_MODE, value: token}
              - name: RAY_AUTH_TOKEN
                valueFrom:
                  secretKeyRef: {name: shop, key: ray.token}
              # cluster/ray.env explains these variables.
              - {name: RAY_gcs_rpc_server_reconnect_timeout_s, value: "3600"}
              - {name: RAY_health_check_period_ms, value: "400"}
              - {name: RAY_health_check_timeout_ms, value: "3000"}
              - {name: RAY_health_check_failure_threshold, value: "3"}
              - {name: RAY_health_check_initial_delay_ms, value: "0"}
              - {name: RAY_worker_niceness, value: "0"}
              - {name: RAY_event_stats, value: "0"}
              - {name: RAY_task_events_report_interval_ms, value: "10000"}
              - {name: RAY_LOG_MONITOR_MANY_FILES_THRESHOLD, value: "0"}
            # KubeRay's own probes need wget and Ray's dashboard, which the image does not have.
            startupProbe: {tcpSocket: {port: 6379}, periodSeconds: 2, failureThreshold: 60}
            readinessProbe: {tcpSocket: {port: 6379}}
            livenessProbe: {tcpSocket: {port: 6379}, failureThreshold: 6}
            resources:
              requests: {cpu: "2", memory: 4Gi}
              limits: {memory: 4Gi}
            securityContext: &confined
              readOnlyRootFilesystem: true
              allowPrivilegeEscalation: false
              capabilities: {drop: [ALL]}
            volumeMounts: &mounts
              - {name: state, mountPath: /var/lib/trilith}
              - {name: events, mountPath: /var/lib/trilith/events, subPath: events}
              - {name: tokens, mountPath: /run/secrets/trilith, readOnly: true}
              - {name: tmp, mountPath: /tmp}
        volumes:
          - &state {name: state, persistentVolumeClaim: {claimName: shop}}
          - {name: events, persistentVolumeClaim: {claimName: shop-events}}
          - &tokens {name: tokens, secret: {secretName: shop, defaultMode: 288}}    # 0440
          - &tmp {name: tmp, emptyDir: {}}
  workerGroupSpecs:
    - groupName: nodes
      replicas: 2    # CHANGE, together with num-cpus and resources, to fit the job's `cluster` section
      minReplicas: 2
      maxReplicas: 2
      rayStartParams:
        num-cpus: "3"
        node-manager-port: "6380"
        metrics-export-port: "8070"
        object-store-memory: "100000000"
      template:
        metadata:
          labels: &nodes {app.kubernetes.io/part-of: shop, app.kubernetes.io/component: nodes}
        spec:
          affinity:
            podAntiAffinity:
              requiredDuringSchedulingIgnoredDuringExecution:
                - {topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: *nodes}}
          automountServiceAccountToken: false
          enableServiceLinks: false
          securityContext: *user
          containers:
            - name: ray
              image: trilith-shop
              ports: [*metrics, {name: http, containerPort: 8080}, {name: grpc, containerPort: 8500}]
              env: *env
              startupProbe: {tcpSocket: {port: 6380}, periodSeconds: 2, failureThreshold: 60}
              # A pod is ready once it has a ready replica. Ray also uses pods that are not ready.
              readinessProbe: {httpGet: {path: /readyz, port: http}, periodSeconds: 2, timeoutSeconds: 2}
              livenessProbe: {tcpSocket: {port: 6380}, failureThreshold: 6}
              resources:
                requests: {cpu: "3", memory: 6Gi}
                limits: {memory: 6Gi}
              securityContext: *confined
              volumeMounts: *mounts
          volumes:
            - *state
            - {name: events, emptyDir: {}}    # stays empty, so the job finds its streams only on the head
            - *tokens
            - *tmp
---
# Only the cluster's own pods reach Ray's ports, because Ray's token travels without encryption.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: shop}
spec:
  podSelector:
    matchLabels: &members {app.kubernetes.io/part-of: shop}
  policyTypes: [Ingress]
  ingress:
    - from: [{podSelector: {matchLabels: *members}}]
    # The job's ports need tokens. A replica adds its number, which is below 64, to each.
    - ports:
        - {port: 8080, endPort: 8143}
        - {port: 8500, endPort: 8563}
        - {port: 8600}
        - {port: 9100, endPort: 9163}
---
# A drain evicts one of these pods at a time. The head is not covered, because it would block every drain of its node.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: shop}
spec:
  minAvailable: 1    # CHANGE: the number of replicas minus one. Pods of a RayCluster do not support maxUnavailable.
  selector:
    matchLabels: {app.kubernetes.io/part-of: shop, app.kubernetes.io/component: nodes}
---
# Each pod with a replica answers on the job's ports. A named target port reaches only the pods that declare it.
apiVersion: v1
kind: Service
metadata: {name: shop}
spec:
  selector: {app.kubernetes.io/part-of: shop}
  ports:
    - {name: http, port: 8080, targetPort: http}
    - {name: grpc, port: 8500, targetPort: grpc}
    - {name: grpc-events, port: 8600, targetPort: grpc-events}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: shop}
spec:
  accessModes: [ReadWriteMany]
  storageClassName: shared    # CHANGE: a file system with file locks that all nodes can mount
  resources:
    requests: {storage: 20Gi}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: shop-events}
spec:
  accessModes: [ReadWriteOnce]    # a block volume: the event log and the joiner's state must not be on NFS
  resources:
    requests: {storage: 20Gi}
