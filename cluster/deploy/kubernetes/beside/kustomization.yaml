# Three pods on any machines: one learns, all answer. kubectl apply -k cluster/deploy/kubernetes/beside
# The image is named in ../one.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [../one, budget.yaml]
replicas:
  - {name: shop, count: 3}
patches:
  - patch: |
      apiVersion: v1
      kind: PersistentVolumeClaim
      metadata: {name: shop}
      spec:
        accessModes: [ReadWriteMany]
        storageClassName: shared    # CHANGE: a file system that all machines mount, with locks
  - patch: |
      apiVersion: apps/v1
      kind: Deployment
      metadata: {name: shop}
      spec:
        template:
          spec:
            affinity: null
            topologySpreadConstraints:
              - topologyKey: kubernetes.io/hostname
                maxSkew: 1
                whenUnsatisfiable: ScheduleAnyway
                labelSelector:
                  matchLabels: {app.kubernetes.io/name: shop}
