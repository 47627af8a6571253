apiVersion: apps/v1
kind: Deployment
metadata: {name: shop}
spec:
  replicas: 1
  # The new pod serves the old pod's checkpoints, and starts training when the old pod has exited.
  strategy:
    type: RollingUpdate
    rollingUpdate: {maxUnavailable: 0, maxSurge: 1}
  selector:
    matchLabels: {app.kubernetes.io/name: shop}
  template:
    metadata:
      labels: {app.kubernetes.io/name: shop}
    spec:
      terminationGracePeriodSeconds: 90    # serve.notice + serve.grace + one minute for a slow store
      automountServiceAccountToken: false
      enableServiceLinks: false
      # Pods can share a ReadWriteOnce volume only if they run on the same node.
      affinity:
        podAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app.kubernetes.io/name: shop}
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: trilith
          image: trilith-shop
          args: [serve, /etc/trilith/job.yaml, --wait, --plain]
          ports:
            - {name: http, containerPort: 8080}
            - {name: grpc, containerPort: 8500}
            - {name: grpc-events, containerPort: 8600}
            - {name: metrics, containerPort: 9100}
          # /healthz responds even while a large model is loading.
          startupProbe:
            httpGet: {path: /healthz, port: http}
            periodSeconds: 1
            failureThreshold: 60
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 2
            timeoutSeconds: 2
          livenessProbe:
            httpGet: {path: /healthz, port: http}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          resources:    # CHANGE: see docs/guides/sizing.md
            requests: {cpu: "1", memory: 2Gi}
            limits: {memory: 2Gi}
          securityContext:
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: state, mountPath: /var/lib/trilith}
            - {name: tokens, mountPath: /run/secrets/trilith, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: state
          persistentVolumeClaim: {claimName: shop}
        - name: tokens
          secret: {secretName: shop, defaultMode: 288}    # 0440
        - name: tmp
          emptyDir: {}
---
apiVersion: v1
kind: Service
metadata: {name: shop}
spec:
  selector: {app.kubernetes.io/name: shop}
  ports:
    - {name: http, port: 8080, targetPort: http}
    - {name: grpc, port: 8500, targetPort: grpc}
    - {name: grpc-events, port: 8600, targetPort: grpc-events}    # only the training pod listens on this port
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: shop}
spec:
  accessModes: [ReadWriteOnce]    # a block volume: the event log and the joiner's state must not be on NFS
  resources:
    requests: {storage: 20Gi}
