# Verifiers, as many as the load needs. Each joins when it starts, and its identity ends with its pod.
apiVersion: apps/v1
kind: Deployment
metadata: {name: dsdp-verifier}
spec:
  selector: {matchLabels: {app: dsdp-verifier}}
  template:
    metadata: {labels: {app: dsdp-verifier}}
    spec:
      containers:
        - name: node
          args:
            - serve
            - --roles=verifier
            - --model=$(MODEL)
            - --port=7171
            - --no-mdns
            - --peer=dns:dsdp-leaders:7171
            # A verifier fetches a KV cache only from those whose address it knows.
            - --peer=dns:dsdp-verifiers:7171
          envFrom: [{configMapRef: {name: dsdp-models}}]
          env:
            - {name: DSDP_TOKEN, valueFrom: {secretKeyRef: {name: dsdp-verifier-token, key: token}}}
          # The node takes the number of its threads and the size of its KV cache from these limits.
          resources: {limits: {cpu: "4", memory: 8Gi}}
      volumes:
        - {name: data, emptyDir: {}}
---
apiVersion: v1
kind: Service
metadata: {name: dsdp-verifiers}
spec:
  clusterIP: None
  # A verifier that drains counts as not ready, and the others still want its KV caches.
  publishNotReadyAddresses: true
  selector: {app: dsdp-verifier}
  ports: [{name: link, port: 7171}]
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata: {name: dsdp-verifier}
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: dsdp-verifier}
  minReplicas: 1
  maxReplicas: 8
  metrics:
    # The metric counts verifiers, so each pod stands for 1 of it. It comes by way of metrics/.
    - type: External
      external:
        metric: {name: dsdp_verifiers_needed}
        target: {type: AverageValue, averageValue: "1"}
