apiVersion: v1
kind: Namespace
metadata:
  name: dsdp
  labels:
    pod-security.kubernetes.io/enforce: restricted
    # Enforcement refuses pods, long after `kubectl apply` has ended. This tells at once.
    pod-security.kubernetes.io/warn: restricted
