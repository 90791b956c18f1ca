# A cluster on Kubernetes: docs/guides/kubernetes.md has the steps, since tokens and the API key are made by hand.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: dsdp
resources: [namespace.yaml, leaders.yaml, verifiers.yaml, drafters.yaml, ingress.yaml]
patches:
  - path: pod.yaml
    target: {kind: StatefulSet|Deployment}
images:
  # Built from deploy/Containerfile, and pushed to a registry of yours.
  - {name: dsdp, newName: registry.example.com/dsdp, newTag: "1"}
configMapGenerator:
  - name: dsdp-models
    literals: [MODEL=smollm2-1.7b, "DRAFT_MODEL=smollm2:q4"]
