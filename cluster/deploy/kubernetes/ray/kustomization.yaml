# The job on a Ray cluster. It requires the KubeRay operator: kubectl apply -k cluster/deploy/kubernetes/ray
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [trilith.yaml]
images:
  - {name: trilith-shop, newName: registry.example/trilith-shop, newTag: "1"}    # CHANGE
