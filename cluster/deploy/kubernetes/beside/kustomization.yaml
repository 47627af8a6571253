# Three pods on one machine: one trains, all serve. kubectl apply -k cluster/deploy/kubernetes/beside
# Each pod may take over the event log, which needs a local file system. For several machines, use ../ray.
# The image name is set in ../one.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [../one]
replicas:
  - {name: shop, count: 3}
