# One pod with a volume on one node: kubectl apply -k cluster/deploy/kubernetes/one
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [trilith.yaml]
images:
  - {name: trilith-shop, newName: registry.example/trilith-shop, newTag: "1"}    # CHANGE
