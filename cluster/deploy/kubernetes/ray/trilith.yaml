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
              ports: [*metrics]
              env: *env
              startupProbe: {tcpSocket: {port: 6380}, periodSeconds: 2, failureThreshold: 60}
              # A pod is ready with its replica. Without one, it is ready if other pods serve every port, or 10 minutes after its start.
              readinessProbe:
                timeoutSeconds: 10
                exec:
                  command:
                    - python3
                    - -c
                    - |
                      import contextlib, http.client, os, sys, time
                      PORTS = [8080, 8081]    # CHANGE, together with the Service's HTTP ports
                      def status(host, port):
                          with contextlib.suppress(OSError):
                              connection = http.client.HTTPConnection(host, port, timeout=2)
                              connection.request("GET", "/readyz")
                              return connection.getresponse().status
                      if local := {status("127.0.0.1", port) for port in PORTS} - {None}:
                          sys.exit(200 not in local)
                      if time.time() - os.lstat("/tmp/ray/session_latest").st_mtime < 600:
                          sys.exit(any(status("shop", port) != 200 for port in PORTS))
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
# A drain evicts one of these pods at a time. The head is not covered, because it would block every drain of its node.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: shop}
spec:
  minAvailable: 1    # CHANGE: the number of pods minus one. Pods of a RayCluster do not support maxUnavailable.
  selector:
    matchLabels: {app.kubernetes.io/part-of: shop, app.kubernetes.io/component: nodes}
---
# Replica N listens on the job's ports plus N, in whichever pod Ray chooses. This name therefore resolves to all pods,
# and a client uses the first address that accepts its connection.
apiVersion: v1
kind: Service
metadata: {name: shop}
spec:
  clusterIP: None
  selector: {app.kubernetes.io/part-of: shop}
  ports:
    - {name: http-0, port: 8080}
    - {name: http-1, port: 8081}
    - {name: grpc-0, port: 8500}
    - {name: grpc-1, port: 8501}
    - {name: grpc-events, port: 8600}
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
